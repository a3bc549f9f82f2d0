"""Counting what an object graph holds. A table is named by the attribute that refers to it: ``Class.attribute``."""

import asyncio
import gc
import inspect
import re
import sys
from array import array
from collections import Counter, deque
from enum import Enum
from functools import cache, partial
from types import CellType, FunctionType, MemberDescriptorType, MethodType

NUMBERS = frozenset({int, float, bool, type(None)})
SEQUENCES = (list, tuple, set, frozenset, deque)
GROWING = (dict, list, set, frozenset, deque, array, bytearray)
KEYED_BY_CLUSTER = re.compile(r"(?:self\.|^    )(\w+): (?:dict|set|Counter)\[(?:GroupId|NodeId)\b", re.MULTILINE)
ALWAYS_COUNTED = frozenset({"GroupWatch._selected"})  # bounded, but each entry costs time in every periodic scan


class Census:
    """The product's objects that can be reached from some roots, without entering the ``skipped`` tables.

    Some entries are bounded by construction, and do not count: those of a deque with a ``maxlen``, and those whose
    key is annotated as a node or a Paxos group, or is one of the open ``connections``. The values of such keys count.

    Attributes:
        entries: The size of each table, with the collections nested in it, summed over all instances of its class.
        mentions: How often each table holds one of ``names``.
    """

    def __init__(self, roots, *, skipped=(), names=(), connections=()):
        self.entries = Counter()
        self.mentions = Counter()
        self._skipped = skipped
        self._names = {*names, *map(str.encode, names)}
        self._connections = connections
        self._parents = {}
        self._visited = set(map(id, roots))
        self._pending = deque()
        for root in roots:
            self._enter(root, None)
        while self._pending:
            self._visit(*self._pending.popleft())

    def path(self, table):
        """Return the attributes that lead from a root to a table."""
        return [*self.path(self._parents[table]), table] if table else []

    def _enter(self, owner, parent):
        for attribute, table, counts in _tables(type(owner), *getattr(owner, "__dict__", ())):
            value = getattr(owner, attribute, None)
            if table in self._skipped:
                self._visited.add(id(value))  # also under its other names
            elif value is not None:
                self._parents.setdefault(table, parent)
                self._reach(value, table, counts)

    def _reach(self, value, table, counts):
        kind = type(value)
        if kind is str or kind is bytes:
            if value in self._names:
                self.mentions[table] += 1
        elif kind not in NUMBERS and id(value) not in self._visited:
            self._visited.add(id(value))
            self._pending.append((value, table, counts))

    def _visit(self, value, table, counts):
        if _is_product(type(value)):
            self._enter(value, table)
        if isinstance(value, GROWING):
            if not value or getattr(value, "maxlen", None):
                return
            if counts:
                self.entries[table] += self._size(value)
        for part in _contents(value):
            self._reach(part, table, True)

    def _size(self, collection):
        if isinstance(collection, (dict, set)):
            return len(collection) - sum(connection in collection for connection in self._connections)
        return len(collection)


def _contents(value):
    """Return the items of a collection, or the objects that a callback keeps alive."""
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, SEQUENCES):
        return value
    if isinstance(value, FunctionType) and _is_product_module(value.__module__):
        return value.__closure__ or ()
    if isinstance(value, partial):
        return [value.func, *value.args, *value.keywords.values()]
    if isinstance(value, (MethodType, CellType, asyncio.Future)):
        return gc.get_referents(value)
    return ()


@cache
def _is_product(kind):
    return _is_product_module(kind.__module__) and not issubclass(kind, Enum)


def _is_product_module(name):
    return name.startswith("corgi.") and not name.startswith("corgi.lab.sim.")


@cache
def _tables(kind, *attributes):
    """Return each attribute, the name of its table, and whether its own entries count."""
    members = [item for base in kind.__mro__ for item in vars(base).items()]
    slots = [name for name, member in members if isinstance(member, MemberDescriptorType)]
    bounded = {name for base in filter(_is_product, kind.__mro__) for name in _keyed_by_cluster(base.__module__)}
    tables = {name: f"{kind.__name__}.{name}" for name in (*slots, *attributes)}
    return [(name, table, name not in bounded or table in ALWAYS_COUNTED) for name, table in tables.items()]


@cache
def _keyed_by_cluster(module):
    return KEYED_BY_CLUSTER.findall(inspect.getsource(sys.modules[module]))
