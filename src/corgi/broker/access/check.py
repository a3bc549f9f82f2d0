"""The checks from which the permissions and filters of requests are built.

A denial names the missing permission, but never a topic that the caller may not describe.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.auth.tokens import generated_name_prefix
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import AUDIT, AUDIT_NAME, CHECKPOINTS, FIRST_USER_TOPIC, SYSTEM_TOPIC_NAMES, TopicId
from corgi.base.ports import Message
from corgi.broker.access.authority import Authority, Caller
from corgi.broker.access.letters import LETTER_TOPICS_MAX
from corgi.broker.service.host import ServiceHost

CACHED_MAX = 4_096  # permitted (operation, topic id) pairs per connection
_SYSTEM_NAMES = {**SYSTEM_TOPIC_NAMES, AUDIT: AUDIT_NAME}
_SYSTEM_IDS = {name: topic for topic, name in _SYSTEM_NAMES.items()}
_NOUNS = {
    Kind.TOPIC: "the topic",
    Kind.GROUP: "the consumer group",
    Kind.TRANSACTIONAL_ID: "the transactional name",
}

Filtered = tuple[Any, Sequence[Buffer]]  # a reply or push, and its payload


class Narrowed(NamedTuple):
    """The permitted part of a request, and the function that turns its reply into one to the whole request.

    If ``message`` is None, nothing is left, and ``restore`` receives None.
    """

    message: Message | None
    payload: memoryview | None = None  # None keeps the payload
    restore: Callable[[Any, Sequence[Buffer]], Filtered] | None = None


class Check:
    """The checks of one connection. Each raises CorgiError "permission-denied", unless the listener only audits."""

    __slots__ = ("_generation", "_permitted", "authority", "caller", "request", "topics")

    def __init__(self, host: ServiceHost, authority: Authority, caller: Caller) -> None:
        self.authority = authority
        self.caller = caller
        self.topics = host.meta.topics
        self.request: type = object  # the type of the request that is being checked
        self._permitted: set[tuple[Operation, TopicId]] = set()  # ids are never reused, so this stays true
        self._generation = 0

    def require(self, operation: Operation, kind: Kind, name: str) -> None:
        if not self.caller.permits(self.request.__name__, operation, kind, name):
            what = "the cluster" if kind == Kind.CLUSTER else f"{_NOUNS[kind]} {name!r}"
            user = self.caller.principal.user
            if name.startswith(f"{user}.") and self.authority.policy.access.holder(kind, name).startswith(f"{user}."):
                what += ", which is in the namespace of another user"
            raise self._denial(operation, what)

    def cluster(self, operation: Operation) -> None:
        self.require(operation, Kind.CLUSTER, CLUSTER_NAME)

    def group(self, operation: Operation, name: str) -> None:
        self.require(operation, Kind.GROUP, name)

    def transactional(self, name: str) -> None:
        """Require Write on a transactional name, unless the SDK has generated it for this user."""
        if not self.generated(name):
            self.require(Operation.WRITE, Kind.TRANSACTIONAL_ID, name)

    def generated(self, name: str) -> bool:
        is_known = bool(self.caller.entries)  # anybody may be able to get a token from a provider
        return is_known and name.startswith(generated_name_prefix(self.caller.principal.user))

    def topic(self, operation: Operation, name: str) -> None:
        """Require an operation on a topic by name. The topic need not exist."""
        if self.is_system(name):
            self.admin(f"the system topic {name}")
        else:
            self.require(operation, Kind.TOPIC, name)

    def topic_id(self, operation: Operation, topic: TopicId) -> None:
        """Require an operation on a topic by id. A consumer's right to write letters does not suffice."""
        if self._as_consumer(operation, topic):
            name = self.topics.by_id[topic].name
            self.caller.record(self.request.__name__, "write", "topic", name)
            purpose = "submitting batches" if self._holds_batches(topic) else "storing failed messages"
            raise self._denial(operation, f"the topic {name!r}, except for {purpose}")

    def manages(self, topic: TopicId) -> None:
        """Require Write for a request that steers or mirrors a topic's jobs, which may be batches."""
        if self._holds_batches(topic):
            self.appends(topic)
        else:
            self.topic_id(Operation.WRITE, topic)

    def mirrors(self, topic: TopicId) -> None:
        """Require Write and Alter for a mirror. For an inner part of a queue, Write on that queue suffices."""
        queue = self.authority.policy.access.queue_of(self.name_of(topic))
        if not queue or not self.caller.has(Operation.WRITE, Kind.TOPIC, queue):
            self.manages(topic)
        self.topic_id(Operation.ALTER, topic)

    def _holds_batches(self, topic: TopicId) -> bool:
        found = self.topics.by_id.get(topic)
        return found is not None and self.caller.writes_batches(found)

    def appends(self, topic: TopicId) -> bool:
        """Require Write for appending batches. Return whether they must pass ``appends.admitted``."""
        return self._as_consumer(Operation.WRITE, topic)

    def letter_topic(self, name: str, *, reserve: bool) -> None:
        """Require that the caller may cause this retry or dead-letter topic to be created, if it does not exist."""
        if not self.caller.permits_letter_topic(self.request.__name__, name, reserve=reserve):
            limit = f"its consumer groups already have {LETTER_TOPICS_MAX} retry and dead-letter topics for that source"
            remedy = "grant the consumer group by its exact name, or delete unused ones"
            raise self._denial(Operation.CREATE, f"the topic {name!r}: {limit}; {remedy}")

    def _as_consumer(self, operation: Operation, topic: TopicId) -> bool:
        """Require an operation on a topic by id, and return whether it is a write of only letters or batches.

        Raises "unknown-topic" for a deleted topic. For an id that this node cannot name yet, it raises the retryable
        "partition-not-open": the partition may already be open here, but there is no name to check.
        """
        if self._generation != self.caller.generation:
            self._generation = self.caller.generation
            self._permitted.clear()
        if (operation, topic) in self._permitted:
            return False
        if topic < FIRST_USER_TOPIC:
            self.admin(f"the system topic {_SYSTEM_NAMES.get(topic, topic)}")
            return False
        found = self.topics.by_id.get(topic)
        if found is None:
            if self.caller.unfiltered:
                return False
            if self.topics.deleted(topic):
                raise CorgiError("unknown-topic", f"the topic with the id {topic} was deleted")
            raise CorgiError("partition-not-open", f"this node does not know a topic with the id {topic} yet")
        if self.caller.has(operation, Kind.TOPIC, found.name):
            is_write = operation == Operation.WRITE
            if is_write and (self.caller.writes_as_consumer(found.name) or self.caller.writes_batches(found)):
                return True
            if len(self._permitted) < CACHED_MAX:
                self._permitted.add((operation, topic))
        elif not self.caller.permits(self.request.__name__, operation, Kind.TOPIC, found.name):
            what = f"the topic {found.name!r}" if self.sees(topic) else f"the topic with the id {topic}"
            raise self._denial(operation, what)
        return False

    def topic_ids(self, operation: Operation, entries: Iterable[Sequence[Any]]) -> None:
        """Like ``topic_id``, for entries that start with a topic id."""
        for entry in entries:
            self.topic_id(operation, entry[0])

    def admin(self, what: str) -> None:
        """Require an administrator. ``what`` completes "only an administrator may use"."""
        caller = self.caller
        if not caller.admin:
            caller.record(self.request.__name__, "admin", "cluster", what, enforced=not caller.unfiltered)
            if not caller.unfiltered:
                raise CorgiError("permission-denied", f"only an administrator may use {what}")

    # -- for filters: these neither raise nor record -------------------------------------------------------------------

    def name_of(self, topic: TopicId) -> str:
        found = self.topics.by_id.get(topic)
        return _SYSTEM_NAMES.get(topic, "") if found is None else found.name

    def is_system(self, name: str) -> bool:
        return name in _SYSTEM_IDS and name not in self.topics.by_name

    def reads_events(self) -> bool:
        """Return whether the caller may send ReadEvents, and so needs the partitions of `__checkpoints`."""
        return self.caller.has_somewhere(Operation.READ, Kind.TOPIC)

    def sees(self, topic: TopicId, operation: Operation = Operation.DESCRIBE) -> bool:
        """Return whether the caller may perform the operation on the user topic with this id."""
        found = self.topics.by_id.get(topic)
        return found is not None and self.caller.may(operation, Kind.TOPIC, found.name)

    def sees_topic(self, name: str) -> bool:
        if self.is_system(name):
            return _SYSTEM_IDS[name] == CHECKPOINTS and self.reads_events()
        return self.caller.may(Operation.DESCRIBE, Kind.TOPIC, name)

    def sees_group(self, name: str) -> bool:
        return self.caller.may(Operation.DESCRIBE, Kind.GROUP, name)

    def _denial(self, operation: Operation, what: str) -> CorgiError:
        who = "this token" if self.caller.queue else f"the user {self.caller.principal.user!r}"
        return CorgiError("permission-denied", f"{who} lacks the permission {operation.name.lower()} on {what}")
