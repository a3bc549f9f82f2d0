"""The options of consumers in a consumer group: their types and their validation."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, TypedDict, cast

from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import retry_topic
from corgi.client.arguments import (
    NAME_MAX,
    Duration,
    Read,
    StartAt,
    between,
    committed,
    group_name,
    one_of,
    seconds,
    start_at,
    topic_name,
)
from corgi.client.consume.defaults import (
    COMMIT_INTERVAL,
    MODE,
    READ,
    REBALANCE_TIMEOUT,
    SEMANTICS,
    SESSION_TIMEOUT,
    SHARING,
)
from corgi.client.core.options import PREFETCH_BYTES_MAX
from corgi.client.defaults import DefaultText
lazy from corgi.base.topics.topic_settings import ParsedSettings
lazy from corgi.client.codecs import Codec
lazy from corgi.client.consume.patterns import is_pattern, name_or_pattern
lazy from corgi.client.core.membership import MemberOptions
lazy from corgi.client.core.slices import SLICES_MAX, SLICES_SHARED
lazy from corgi.client.core.subscriber import Start
lazy from corgi.client.transport.shell import Shell

Order = Literal["key", "partition", "none"]
Semantics = Literal["at_least_once", "at_most_once", "exactly_once"]
Sharing = Literal["partition", "key"]
Mode = Literal["cluster", "broadcast"]
Retry = Literal["place", "topic"]

SESSION_S = (0.5, 3_600.0)


# A new consumer group starts at the oldest message. Only a broadcast on a plain topic starts at the end.
DEFAULT_START: Final = cast("StartAt", DefaultText("earliest"))


class QueueOptions(TypedDict, total=False):
    """Keyword arguments of ``Corgi.queue``."""

    attempts: int
    backoff: Duration
    backoff_max: Duration
    session_timeout: Duration


class ReceiverOptions(TypedDict, total=False):
    """Keyword arguments of ``Corgi.receiver``."""

    prefetch: int
    attempts: int | None
    backoff: Duration
    backoff_max: Duration
    session_timeout: Duration
    deliver_exhausted: bool
    reserve: bool
    on_revoked: Callable[[list[Any]], object] | None


class GroupOptions(QueueOptions, total=False):
    """Keyword arguments of ``Corgi.subscribe`` with a consumer group. ``Corgi.run`` documents them."""

    start: StartAt
    prefetch_bytes: int
    semantics: Semantics
    sharing: Sharing
    slices: int
    instance: str
    mode: Mode
    rebalance_timeout: Duration
    commit_interval: Duration
    read: Read


class HandlerOptions(GroupOptions, total=False):
    """Keyword arguments of ``run``, in both the synchronous and the asynchronous API."""

    order: Order
    retry: Retry | None
    handler_timeout: Duration | None
    wait_for_topic: bool
    retry_missing_outputs: bool
    until_idle: bool
    results: bool | Codec[Any] | None


class BatchOptions(QueueOptions, total=False):
    """Keyword arguments of ``run_batches`` that mean the same as for ``run``."""

    order: Order
    sharing: Sharing
    slices: int
    start: StartAt
    instance: str
    mode: Mode
    retry: Retry | None
    handler_timeout: Duration | None
    rebalance_timeout: Duration
    commit_interval: Duration
    prefetch_bytes: int
    read: Read
    wait_for_topic: bool
    until_idle: bool


@dataclass(frozen=True, slots=True)
class ConsumeOptions:
    """Validated options of a member of a consumer group."""

    member: MemberOptions
    start: Start | dict[int, Start]
    semantics: str
    commit_interval_s: float
    prefetch_bytes: int
    optional: frozenset[str]  # retry topics, which need not exist
    committed: bool  # skip open and aborted transactions
    has_retry_topics: bool

    @property
    def required(self) -> tuple[str, ...]:
        """The topics that the user has named."""
        return tuple([topic for topic in self.member.topics if topic not in self.optional])

    def with_topics(self, names: Sequence[str], found: Iterable[str] = ()) -> ConsumeOptions:
        """Return the same options for other topics, with the retry topics that it writes, reads or has ``found``."""
        wanted, own = self.optional.union(found), [retry_topic(name, self.member.group) for name in names]
        retry_topics = [name for name in own if self.has_retry_topics or name in wanted]
        member = replace(self.member, topics=(*names, *retry_topics))
        return replace(self, member=member, optional=frozenset(retry_topics))


def consume_options(
    shell: Shell,
    topics: str | Iterable[str],
    group: str,
    *,
    start: StartAt = DEFAULT_START,
    semantics: str = SEMANTICS,
    sharing: str = SHARING,
    slices: int = 0,
    instance: str = "",
    mode: str = MODE,
    session_timeout: Duration = SESSION_TIMEOUT,
    rebalance_timeout: Duration = REBALANCE_TIMEOUT,
    commit_interval: Duration = COMMIT_INTERVAL,
    prefetch_bytes: int = 0,
    read: str = READ,
    retry: str = "place",
    patterns: bool = False,
    out_of_order: bool = False,
) -> ConsumeOptions:
    """Validate the user's arguments. Raises "invalid-argument" or "invalid-topic-name"."""
    names = topic_names(topics, patterns=patterns)
    one_of(semantics, "semantics", ("at_least_once", "at_most_once", "exactly_once"))
    group, instance = _member_names(group, instance, mode)
    shared = one_of(sharing, "sharing", ("partition", "key")) == "key"
    slices = between(slices, "slices", 0, SLICES_MAX) or (SLICES_SHARED if shared else 1)
    if not shared and slices != 1:
        raise CorgiError("invalid-argument", 'slices requires sharing="key"')
    retry_topics = tuple([retry_topic(topic, group) for topic in names]) if retry == "topic" else ()
    member = MemberOptions(
        group,
        names + retry_topics,
        instance,
        shell.process_name[:NAME_MAX],
        slices,
        session_milliseconds(session_timeout),
        int(seconds(rebalance_timeout, "rebalance_timeout") * 1000),
        skips_queues=any(map(is_pattern, names)),  # another source of the run takes those
        out_of_order=out_of_order,
    )
    return ConsumeOptions(
        member,
        start_at("latest" if start is DEFAULT_START and mode == "broadcast" else start),
        semantics,
        seconds(commit_interval, "commit_interval"),
        check_prefetch_bytes(prefetch_bytes) or shell.options.prefetch_bytes,
        frozenset(retry_topics),
        committed(read),
        retry == "topic",
    )


def session_milliseconds(session_timeout: Duration) -> int:
    """Validate a session timeout. Raises "invalid-argument"."""
    session_s = seconds(session_timeout, "session_timeout")
    if not SESSION_S[0] <= session_s <= SESSION_S[1]:
        raise CorgiError("invalid-argument", f"session_timeout must be 500 ms to 1 hour, not {session_timeout!r}")
    return int(session_s * 1000)


def check_prefetch_bytes(value: int) -> int:
    """Return the value if it is valid. Raises "invalid-argument"."""
    kind: object = type(value)
    if kind is not int or not 0 <= value <= PREFETCH_BYTES_MAX:
        text = f"prefetch_bytes must be between 1 and {PREFETCH_BYTES_MAX}, or 0 for the client's value, not {value!r}"
        raise CorgiError("invalid-argument", text)
    return value


def topic_names(topics: str | Iterable[str], *, allow_empty: bool = False, patterns: bool = False) -> tuple[str, ...]:
    """Validate a topic name or a list of them. Raises "invalid-argument" or "invalid-topic-name"."""
    given: object = (topics,) if isinstance(topics, str) else topics
    if not isinstance(given, Iterable):
        raise CorgiError("invalid-argument", f"topic must be a name or a list of names, not {topics!r}")
    names = tuple(dict.fromkeys(map(name_or_pattern if patterns else topic_name, given)))
    if not names and not allow_empty:
        raise CorgiError("invalid-argument", "the list of topics is empty")
    return names


def _member_names(group: str, instance: str, mode: str) -> tuple[str, str]:
    """Return the consumer group and the instance name. In broadcast mode, each instance is a group of its own."""
    group_name(group)
    given: object = instance
    if not isinstance(given, str) or len(given) > NAME_MAX:
        raise CorgiError("invalid-argument", f"instance must be at most {NAME_MAX} characters, not {instance!r}")
    if one_of(mode, "mode", ("cluster", "broadcast")) == "cluster":
        return group, instance
    if not instance:
        raise CorgiError(
            "invalid-argument",
            "broadcast mode requires an instance name, under which this consumer's offsets are committed",
            hint='pass a stable instance="...", or use mq.subscribe(topic) to read without committed offsets',
        )
    return group_name(f"{group}.{instance}", "group and instance together"), ""


def check_queues(config: dict[str, str], topic: str) -> None:
    """Raise "invalid-argument" unless the topic has queues."""
    if not ParsedSettings.of(config).queues:
        hint = 'queues can only be enabled when a topic is created, with a kind such as "tasks" or "inboxes"'
        raise CorgiError("invalid-argument", f"the topic {topic!r} has no queues", hint=hint)
