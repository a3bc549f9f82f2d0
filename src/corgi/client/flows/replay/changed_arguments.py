"""Refusing a step that changes the plain data in its arguments. A replay skips the step, and would lack the change.

Plain data are the built-in containers, and *records*: dataclasses, attrs classes, structs and Pydantic models.
A *service*, such as a session or a client, is an object that equals only itself. It is never examined or copied, and
neither is a record that holds one. Nor is an ORM's row, which a replay loads again, unless it has yet to get its key.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from enum import Enum
from functools import lru_cache
from itertools import islice
from typing import Any, NamedTuple

from corgi.client.flows.replay.transactions import UnreplayableError

OBJECTS_MAX = 1_000  # the containers and records of one argument that are examined, the outermost first
_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_COLLECTIONS = frozenset((list, tuple, set, frozenset, deque))
_MAPPINGS = frozenset((dict, defaultdict, OrderedDict, Counter))
_FIELD_TABLES = ("__dataclass_fields__", "__struct_fields__", "__pydantic_fields__")
Arguments = tuple[Any, ...]


class _Snapshot(NamedTuple):
    """``members`` has each examined object with its members, and ``rows`` each ORM row and whether it lacks its key."""

    members: dict[int, tuple[object, list[object]]]
    rows: list[tuple[object, bool]]

    def is_current(self) -> bool:
        with suppress(Exception):  # two different arrays have no truth value
            has_members = all(_members_of(value) == members for value, members in self.members.values())
            return has_members and all(_lacks_key(row) == lacked for row, lacked in self.rows)
        return False


def unchanged(name: str, arguments: Arguments, *, is_shared: bool) -> AbstractContextManager[Arguments]:
    """Yield the arguments for a step's work, and raise UnreplayableError if the block changes them.

    Other branches may change an argument that ``is_shared`` with them, so the work then gets a copy.
    """
    if _SCALARS.issuperset(map(type, arguments)):
        return nullcontext(arguments)
    return _unchanged(name, arguments, is_shared=is_shared)


@contextmanager
def _unchanged(name: str, arguments: Arguments, *, is_shared: bool) -> Iterator[Arguments]:
    own = tuple(map(_copy_of, arguments)) if is_shared else arguments
    before = list(map(_snapshot_of, own))
    try:
        yield own
    except Exception:
        _check(name, own, before)
        raise
    _check(name, own, before)


def _check(name: str, arguments: Arguments, before: list[_Snapshot]) -> None:
    for number, (argument, snapshot) in enumerate(zip(arguments, before, strict=True), 1):
        if not snapshot.is_current():
            text = f"the step {name!r} has changed its argument {number} ({type(argument).__name__})"
            hint = "let the step change a copy, and return what the flow needs"
            raise UnreplayableError("invalid-step", f"{text}, and a replay would lack that change", hint=hint)


def _copy_of(argument: object) -> object:
    """Copy the examined objects, and share all others."""
    examined, shared = _snapshot_of(argument).members, {id(argument): argument}
    for _, members in examined.values():
        if not _SCALARS.issuperset(map(type, members)):
            shared.update(zip(map(id, members), members, strict=True))
    for one in examined:
        shared.pop(one, None)
    with suppress(Exception):  # its class refuses to be copied
        return deepcopy(argument, shared)
    return argument


def _snapshot_of(argument: object) -> _Snapshot:
    snapshot, waiting = _Snapshot({}, []), deque([argument])
    while waiting and len(snapshot.members) < OBJECTS_MAX:
        value = waiting.popleft()
        if id(value) in snapshot.members:
            continue
        if (members := _members_of(value)) is None:
            if hasattr(type(value), "_get_pk_val") or "_sa_instance_state" in getattr(value, "__dict__", ()):
                snapshot.rows.append((value, _lacks_key(value)))
        elif not _holds_service(value, members):
            snapshot.members[id(value)] = value, members
            if not _SCALARS.issuperset(map(type, members)):
                waiting += islice((one for one in members if type(one) not in _SCALARS), OBJECTS_MAX)
    return snapshot


def _members_of(value: Any) -> list[object] | None:
    """Return None unless it is a container or a record."""
    kind: Any = type(value)
    if kind in _COLLECTIONS or isinstance(value, tuple):
        return list(value)
    if kind in _MAPPINGS:
        return [*value, *value.values()]
    return None if (fields := _fields_of(kind)) is None else [getattr(value, field, None) for field in fields]


def _holds_service(value: Any, members: list[object]) -> bool:
    """Return whether it is a record with a service. One that the step creates and caches does not count as a change."""
    kind: Any = type(value)
    if _fields_of(kind) is None:
        return False
    others = [*getattr(value, "__dict__", {}).values(), *(getattr(value, "__pydantic_private__", None) or {}).values()]
    return any(map(_is_service, members + others))


@lru_cache(maxsize=1024)
def _fields_of(kind: type[Any]) -> tuple[str, ...] | None:
    """Return None unless it is a record. Reading a field of SQLAlchemy's could run a query."""
    if _has_identity(kind) or hasattr(kind, "_sa_class_manager"):
        return None
    if hasattr(kind, "__attrs_attrs__"):
        return tuple([field.name for field in kind.__attrs_attrs__])
    return next((tuple(getattr(kind, table)) for table in _FIELD_TABLES if hasattr(kind, table)), None)


def _is_service(value: object) -> bool:
    return type(value) not in _SCALARS and _has_identity(type(value)) and not isinstance(value, Enum)


def _has_identity(kind: Any) -> bool:
    return bool(kind.__eq__ is object.__eq__)


def _lacks_key(row: Any) -> bool:
    """Return whether a row of Django or SQLAlchemy is new, and will get its key from the database."""
    if hasattr(type(row), "_get_pk_val"):
        return row.pk is None
    state = row._sa_instance_state
    return bool(state.transient and None in state.mapper.primary_key_from_instance(row))
