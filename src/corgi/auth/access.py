"""Access control lists, and the permission check that every API makes.

Access is denied unless a rule allows it, and a deny rule overrides an allow rule. A superuser may do everything.
Operations, resource types and implied permissions are Kafka's (KIP-11 and its authorizer documentation): read, write,
delete and alter each imply describe, and alter_configs implies describe_configs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum

from corgi.base.dead_letters import holds_letters, owners_of

ANYBODY = "*"
ANONYMOUS = "ANONYMOUS"  # the user on a listener without authentication
CLUSTER_NAME = "kafka-cluster"
ANY_NAME = "*"


class Kind(IntEnum):
    """Resource types, with Kafka's numbers."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5


class Operation(IntEnum):
    """Operations, with Kafka's numbers."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


OPERATIONS = {
    Kind.TOPIC: (
        Operation.READ, Operation.WRITE, Operation.CREATE, Operation.DELETE, Operation.ALTER, Operation.DESCRIBE,
        Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS,
    ),
    Kind.GROUP: (Operation.READ, Operation.DELETE, Operation.DESCRIBE),
    Kind.CLUSTER: (
        Operation.CREATE, Operation.ALTER, Operation.DESCRIBE, Operation.CLUSTER_ACTION, Operation.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS, Operation.IDEMPOTENT_WRITE,
    ),
    Kind.TRANSACTIONAL_ID: (Operation.WRITE, Operation.DESCRIBE),
}  # fmt: skip
_IMPLY_DESCRIBE = (Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER)
_IMPLIED_BY = {Operation.DESCRIBE: _IMPLY_DESCRIBE, Operation.DESCRIBE_CONFIGS: (Operation.ALTER_CONFIGS,)}
EVERYTHING = sum(1 << operation for operation in Operation)
_DENIED = len(Operation) + min(Operation)  # the deny bits start here, above the allow bits
_READS = 1 << Operation.READ | 1 << Operation.DESCRIBE
_OF_LETTERS = _READS | 1 << Operation.WRITE | 1 << Operation.CREATE
_REDRIVES = ".replay"  # the suffix of the consumer group that tracks which dead letters were redriven
_IMPOSSIBLE = "\0"  # a character that no name contains


@dataclass(frozen=True, slots=True)
class Rule:
    """A rule that allows or denies an operation to a user, or to ANYBODY.

    The ``name`` "*" matches every resource. With ``prefix``, the rule matches all names that start with ``name``.
    """

    user: str
    allow: bool
    operation: Operation
    kind: Kind
    name: str
    prefix: bool = False

    @property
    def bits(self) -> int:
        """A bit mask of the operations allowed (including implied ones) or denied."""
        each = tuple(Operation) if self.operation == Operation.ALL else (self.operation,)
        if not self.allow:
            return sum(1 << operation + _DENIED for operation in each)
        implied = [operation for operation, by in _IMPLIED_BY.items() if self.operation in by]
        return sum(1 << operation for operation in {*each, *implied})


class _RuleIndex:
    """One user's rules for one resource type, indexed by name so that a lookup does not scan them."""

    __slots__ = ("lengths", "literal", "prefixed")

    def __init__(self, rules: Iterable[Rule]) -> None:
        self.literal: dict[str, int] = {}
        self.prefixed: dict[str, int] = {}
        for rule in rules:
            names = self.prefixed if rule.prefix else self.literal
            names[rule.name] = names.get(rule.name, 0) | rule.bits
        self.lengths = sorted({len(name) for name in self.prefixed})

    def bits_for(self, name: str) -> int:
        """Return the combined bits of all rules that match this name."""
        found = self.literal.get(name, 0) | self.literal.get(ANY_NAME, 0)
        for length in self.lengths:
            if length > len(name):
                break
            found |= self.prefixed.get(name[:length], 0)
        return found

    def examples(self, operation: Operation) -> Iterator[str]:
        """Yield one matching name for each rule that allows the operation.

        If any name is permitted, one of these is.
        """
        for name, bits in self.literal.items():
            if bits >> operation & 1:
                yield _IMPOSSIBLE if name == ANY_NAME else name
        for prefix, bits in self.prefixed.items():
            if bits >> operation & 1:
                yield prefix + _IMPOSSIBLE


class Access:
    """An immutable set of rules.

    The users in ``derived_for`` also get the permissions that consuming implies. Read on a topic and a consumer group
    covers that group's retry and dead-letter topics, and Read on a group covers the group that tracks its redrives.
    """

    def __init__(
        self, rules: Iterable[Rule], superusers: Iterable[str] = (), derived_for: frozenset[str] = frozenset()
    ) -> None:
        self.rules = tuple(rules)
        self.superusers = frozenset(superusers)
        self._derived_for = derived_for
        self._by_user: dict[str, list[Rule]] = {}
        for rule in self.rules:
            self._by_user.setdefault(rule.user, []).append(rule)
        self._indexes: dict[tuple[str, Kind], list[_RuleIndex]] = {}  # built on first use

    def rules_of(self, user: str) -> Sequence[Rule]:
        """Return the rules that name this user."""
        return self._by_user.get(user, ())

    def may(self, user: str, operation: Operation, kind: Kind, name: str) -> bool:
        """Return whether the user may perform the operation on the resource."""
        return bool(self.operations(user, kind, name) >> operation & 1)

    def operations(self, user: str, kind: Kind, name: str) -> int:
        """Return a bit mask of the operations that the user may perform on the resource."""
        if user in self.superusers:
            return EVERYTHING
        found = self._bits(user, kind, name)
        if kind == Kind.TOPIC and self.owns_letters(user, name):
            found |= _OF_LETTERS
        elif kind == Kind.GROUP and name.endswith(_REDRIVES) and user in self._derived_for:
            found |= _READS if self._reads(user, kind, name.removesuffix(_REDRIVES)) else 0
        return found & ~(found >> _DENIED) & EVERYTHING

    def owns_letters(self, user: str, name: str) -> bool:
        """Return whether ``name`` is the retry or dead-letter topic of a topic and group that the user may read."""
        if user not in self._derived_for or not holds_letters(name):
            return False
        rules = (*self.rules_of(user), *self.rules_of(ANYBODY))
        topics, groups = ([rule.name for rule in rules if rule.kind == kind] for kind in (Kind.TOPIC, Kind.GROUP))
        return any(
            self._reads(user, Kind.TOPIC, topic) and self._reads(user, Kind.GROUP, group)
            for topic, group in owners_of(name, topics, groups)
        )

    def may_somewhere(self, user: str, operation: Operation, kind: Kind) -> bool:
        """Return whether the user may perform the operation on any resource, existing or not (KIP-679)."""
        names = (name for index in self._of(user, kind) for name in index.examples(operation))
        return user in self.superusers or any(self.may(user, operation, kind, name) for name in names)

    def _reads(self, user: str, kind: Kind, name: str) -> bool:
        found = self._bits(user, kind, name)
        return bool((found & ~(found >> _DENIED)) >> Operation.READ & 1)

    def _bits(self, user: str, kind: Kind, name: str) -> int:
        found = 0
        for index in self._of(user, kind):
            found |= index.bits_for(name)
        return found

    def _of(self, user: str, kind: Kind) -> list[_RuleIndex]:
        """Return the indexes of the user's own rules and of those for everybody."""
        indexes = self._indexes.get((user, kind))
        if indexes is None:
            if user not in self._by_user and user != ANYBODY:
                return self._of(ANYBODY, kind)
            own = [rule for rule in self.rules_of(user) if rule.kind == kind]
            shared = [] if user == ANYBODY else self._of(ANYBODY, kind)
            indexes = self._indexes[user, kind] = [_RuleIndex(own), *shared] if own else shared
        return indexes
