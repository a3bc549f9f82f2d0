"""Access control lists, and the permission check that every API makes.

Access is denied unless a rule allows it, and a deny rule overrides an allow rule. A superuser may do everything.
Operations, resource types and implied permissions are Kafka's (KIP-11 and its authorizer documentation): read, write,
delete and alter each imply describe, and alter_configs implies describe_configs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum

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
    """A node's rules, which do not change while it runs."""

    def __init__(self, rules: Iterable[Rule], superusers: Iterable[str] = ()) -> None:
        self.rules = tuple(rules)
        self.superusers = frozenset(superusers)
        of: dict[tuple[str, Kind], list[Rule]] = {}
        for rule in self.rules:
            of.setdefault((rule.user, rule.kind), []).append(rule)
        self._indexes = {key: _RuleIndex(found) for key, found in of.items()}

    def may(self, user: str, operation: Operation, kind: Kind, name: str) -> bool:
        """Return whether the user may perform the operation on the resource."""
        return bool(self.operations(user, kind, name) >> operation & 1)

    def operations(self, user: str, kind: Kind, name: str) -> int:
        """Return a bit mask of the operations that the user may perform on the resource."""
        if user in self.superusers:
            return EVERYTHING
        found = 0
        for index in self._of(user, kind):
            found |= index.bits_for(name)
        return found & ~(found >> _DENIED) & EVERYTHING

    def may_somewhere(self, user: str, operation: Operation, kind: Kind) -> bool:
        """Return whether the user may perform the operation on any resource, existing or not (KIP-679)."""
        names = (name for index in self._of(user, kind) for name in index.examples(operation))
        return user in self.superusers or any(self.may(user, operation, kind, name) for name in names)

    def _of(self, user: str, kind: Kind) -> list[_RuleIndex]:
        return [index for who in (user, ANYBODY) if (index := self._indexes.get((who, kind))) is not None]
