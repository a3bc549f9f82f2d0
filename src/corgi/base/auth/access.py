"""Access control lists, and the permission check that every API makes.

Access is denied unless a rule allows it, and a deny rule overrides an allow rule. A superuser may do everything.
Operations, resource types and implied permissions are Kafka's (KIP-11 and its authorizer documentation): read, write,
delete and alter each imply describe, and alter_configs implies describe_configs.

Two things go beyond Kafka, both only for users of the directory. A user's namespace ends where another user's begins.
And consuming covers the consumer group's retry and dead-letter topics. For all users, the rights on a topic with
results extend to its companion topics, and a pattern grants no writes to a queue's inner parts.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from corgi.base.auth.sasl import NAME_BYTES_MAX
from corgi.base.topics.part_names import (
    holds_letters,
    is_batches_name,
    is_bookkeeper,
    is_results_name,
    is_steps_name,
    likely_groups,
    owners_of,
    tracked_group,
)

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
_WRITES = 1 << Operation.WRITE
_OF_LETTERS = _READS | _WRITES
_OF_COMPANIONS = 1 << Operation.CREATE | 1 << Operation.DELETE | 1 << Operation.DESCRIBE  # as on their source
_IMPOSSIBLE = "\0"  # a character that no name contains

NAMESPACES = {Kind.GROUP: Operation.READ, Kind.TRANSACTIONAL_ID: Operation.WRITE}  # with the operation that they allow


class Consumer(NamedTuple):
    """The topic and the consumer group to which a retry or dead-letter topic belongs."""

    topic: str
    group: str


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
    def is_namespace(self) -> bool:
        """Whether the rule gives its user the consumer groups or transactional names ``USER.*``."""
        own = self.allow and self.prefix and self.name == f"{self.user}."
        return own and NAMESPACES.get(self.kind) == self.operation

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

    Args:
        rules: The rules.
        superusers: The users who may do everything.
        derived_for: The users who also get what consuming implies, and whose namespaces end at those of others. Read on
            a topic and a consumer group covers that group's retry and dead-letter topics, and Read on a group covers
            the group that tracks its redrives.
        former_namespaces: The resource types and names of removed users' namespaces, which stay closed.
        source_of: Returns the source of a retry or dead-letter topic, "" if it has none, or None if that is unknown.
        stored_consumer: Returns the consumer to which a topic with a hashed name belongs, if this node knows it.
        results_consumer: Returns the topic and its ``results_group``, for the name of one of its companion topics.
        queue_of: Returns the queue whose results, steps, retries or dead letters a topic holds, or "".
    """

    def __init__(
        self,
        rules: Iterable[Rule],
        superusers: Iterable[str] = (),
        derived_for: frozenset[str] = frozenset(),
        former_namespaces: Iterable[tuple[int, str]] = (),
        source_of: Callable[[str], str | None] = lambda _: None,
        stored_consumer: Callable[[str], Consumer | None] = lambda _: None,
        results_consumer: Callable[[str], Consumer | None] = lambda _: None,
        queue_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._results_consumer = results_consumer
        self.queue_of = queue_of
        self.rules = tuple(rules)
        self.superusers = frozenset(superusers)
        self._derived_for = derived_for
        self._source_of = source_of
        self._stored_consumer = stored_consumer
        self._by_user: dict[str, list[Rule]] = {}
        self._namespaces: dict[tuple[int, str], int] = dict.fromkeys(former_namespaces, 0)  # the bits of each
        for rule in self.rules:
            self._by_user.setdefault(rule.user, []).append(rule)
            if rule.is_namespace:
                self._namespaces[rule.kind, rule.user] = rule.bits
        self._indexes: dict[tuple[str, Kind], list[_RuleIndex]] = {}  # built on first use

    def rules_of(self, user: str) -> Sequence[Rule]:
        """Return the rules that name this user."""
        return self._by_user.get(user, ())

    def may(self, user: str, operation: Operation, kind: Kind, name: str) -> bool:
        """Return whether the user may perform the operation on the resource."""
        return bool(self.joint_operations((user,), kind, name) >> operation & 1)

    def operations(self, user: str, kind: Kind, name: str) -> int:
        """Return a bit mask of the operations that the user may perform on the resource."""
        return self.joint_operations((user,), kind, name)

    def joint_operations(self, users: tuple[str, ...], kind: Kind, name: str) -> int:
        """Like ``operations``, for somebody who has the rules of several users as if they were those of one."""
        if not self.superusers.isdisjoint(users):
            return EVERYTHING
        found = self._topic_bits(users, name) if kind == Kind.TOPIC else self._bits(users, kind, name)
        if kind == Kind.TOPIC and self.consumer_of(users, name):
            found |= _OF_LETTERS
        elif kind == Kind.TOPIC and (is_results_name(name) or is_batches_name(name) or is_steps_name(name)):
            found |= self._of_companion(users, name)
        elif kind == Kind.GROUP and is_bookkeeper(name) and not self._derived_for.isdisjoint(users):
            tracked = tracked_group(name)
            found |= _READS if (kind, name) not in self._namespaces and self._reads(users, kind, tracked) else 0
        return found & ~(found >> _DENIED) & EVERYTHING

    def holder(self, kind: Kind, name: str) -> str:
        """Return the present or removed user with the innermost namespace that contains the name, or ""."""
        user = name[: NAME_BYTES_MAX + 1]
        while user and (kind, user) not in self._namespaces:
            user = user.rpartition(".")[0]
        return user

    def narrowed_since(self, before: Access) -> set[str]:
        """Return the users in whose namespaces other users have got one since ``before``."""
        return {before.holder(Kind(kind), user) for kind, user in self._namespaces.keys() - before._namespaces.keys()}

    def consumer_of(self, users: tuple[str, ...], name: str) -> Consumer | None:
        """Return the topic and group that the users may read, if ``name`` is their retry or dead-letter topic."""
        return None if self._derived_for.isdisjoint(users) else self._consumer_of(users, name)

    def _consumer_of(self, users: tuple[str, ...], name: str) -> Consumer | None:
        if not holds_letters(name):
            return None
        source = self._source_of(name)
        for topic, group in self._possible_consumers(users, name):
            if source not in (None, topic):
                continue
            if self._reads(users, Kind.TOPIC, topic) and self._reads(users, Kind.GROUP, group):
                return Consumer(topic, group)
        return None

    def writes_as_consumer(self, users: tuple[str, ...], name: str) -> bool:
        """Return whether the users may write to this topic only as consumers, and may not write to its source."""
        consumer = self.consumer_of(users, name)
        if consumer is None or self._topic_bits(users, name) >> Operation.WRITE & 1:
            return False
        return not self.joint_operations(users, Kind.TOPIC, consumer.topic) >> Operation.WRITE & 1

    def may_publish(self, users: tuple[str, ...], name: str) -> bool:
        """Return whether the users may write to this topic, and not only as consumers."""
        may_write = self.joint_operations(users, Kind.TOPIC, name) >> Operation.WRITE & 1
        return bool(may_write) and not self.writes_as_consumer(users, name)

    def names_group(self, users: tuple[str, ...], group: str) -> bool:
        """Return whether a rule lets the users read this consumer group by its exact name, and not by a pattern."""
        return self._names(users, Operation.READ, Kind.GROUP, group)

    def may_somewhere(self, user: str, operation: Operation, kind: Kind) -> bool:
        """Return whether the user may perform the operation on any resource, existing or not (KIP-679)."""
        names = [name for index in self._of(user, kind) for name in index.examples(operation)]
        names.append(f"{user}.{_IMPOSSIBLE}")
        return user in self.superusers or any(self.may(user, operation, kind, name) for name in names)

    def _names(self, users: tuple[str, ...], operation: Operation, kind: Kind, name: str) -> bool:
        bits = [index.literal.get(name, 0) for user in users for index in self._of(user, kind)]
        return name != ANY_NAME and any(one >> operation & 1 for one in bits)

    def _topic_bits(self, users: tuple[str, ...], name: str) -> int:
        """Return the bits of the rules that match a topic, without a pattern's writes to an inner part of a queue.

        Users of the configuration file have no derived rights, so a pattern still covers their own letters.
        """
        found = self._bits(users, Kind.TOPIC, name)
        if not found & _WRITES or not self.queue_of(name) or self._names(users, Operation.WRITE, Kind.TOPIC, name):
            return found
        has_own_letters = self._derived_for.isdisjoint(users) and self._consumer_of(users, name)
        return found if has_own_letters else found & ~_WRITES

    def _of_companion(self, users: tuple[str, ...], name: str) -> int:
        """Return what follows from the rights on the source: workers write results, only publishers add batches."""
        consumer = self._results_consumer(name)
        if consumer is None:
            return 0
        on_source = self.joint_operations(users, Kind.TOPIC, consumer.topic)
        found = on_source & _OF_COMPANIONS
        if is_steps_name(name):  # only the nodes create and write it
            found &= ~(1 << Operation.CREATE)
        if is_batches_name(name):
            found |= on_source & 1 << Operation.WRITE or 1 << Operation.WRITE + _DENIED
        if on_source >> Operation.READ & 1 and self._reads(users, Kind.GROUP, consumer.group):
            found |= _READS | 1 << Operation.WRITE if is_results_name(name) else _READS
        return found

    def _possible_consumers(self, users: tuple[str, ...], name: str) -> Iterator[tuple[str, str]]:
        """Yield the pairs of topic and consumer group whose retry or dead-letter topic has this name.

        A group with a colon, as all in the namespace of an outside identity have, is in that name only as a hash. It is
        found among the names in the users' rules, the completions of their prefixes, or the groups of the source.
        """
        rules = [rule for user in (*users, ANYBODY) for rule in self.rules_of(user)]
        topics, groups = ([rule.name for rule in rules if rule.kind == kind] for kind in (Kind.TOPIC, Kind.GROUP))
        prefixes = {rule.name for rule in rules if rule.kind == Kind.GROUP and rule.prefix}
        yield from owners_of(name, topics, [*groups, *likely_groups(name, prefixes)])
        if (stored := self._stored_consumer(name)) is not None:
            yield stored

    def _reads(self, users: tuple[str, ...], kind: Kind, name: str) -> bool:
        found = self._bits(users, kind, name)
        if kind == Kind.TOPIC and is_batches_name(name):  # a batch can become a dead letter
            found |= self._of_companion(users, name)
        return bool((found & ~(found >> _DENIED)) >> Operation.READ & 1)

    def _bits(self, users: tuple[str, ...], kind: Kind, name: str) -> int:
        found = 0
        for user in users:
            for index in self._of(user, kind):
                found |= index.bits_for(name)
            if kind in NAMESPACES and name != user and name.startswith(user) and self.holder(kind, name) == user:
                found |= self._namespaces[kind, user]
        return found

    def _of(self, user: str, kind: Kind) -> list[_RuleIndex]:
        """Return the indexes of the user's own rules and of those for everybody."""
        indexes = self._indexes.get((user, kind))
        if indexes is None:
            if user not in self._by_user and user != ANYBODY:
                return self._of(ANYBODY, kind)
            bounded = user in self._derived_for  # then ``_bits`` applies its namespace
            own = [rule for rule in self.rules_of(user) if rule.kind == kind and not (bounded and rule.is_namespace)]
            shared = [] if user == ANYBODY else self._of(ANYBODY, kind)
            indexes = self._indexes[user, kind] = [_RuleIndex(own), *shared] if own else shared
        return indexes
