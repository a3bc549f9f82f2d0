"""``mq.topics``, ``mq.queues``, ``mq.timers``, ``mq.nodes`` and ``mq.groups`` of the synchronous API."""

from __future__ import annotations

import builtins
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple, Unpack

from corgi.client import corgi as asynchronous
from corgi.client.admin.groups import OLDEST_MAX, GroupDescription, GroupSummary, OldestMessage, ResetTo
from corgi.client.admin.nodes import INVITE_S, ClusterNode, Plan
from corgi.client.admin.queue_controls import QueueControls, QueueLimits, QueueStats
from corgi.client.admin.queues import QueueDescription, QueueList, QueueRates
from corgi.client.admin.stop_check import StopCheck
from corgi.client.admin.topics import Fetched, TopicSettings
from corgi.client.arguments import Duration, Time
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.messages import Message, NodeDescription, TopicDescription
from corgi.client.pages import Page
from corgi.client.publish.timers import Timer as AsyncTimer
from corgi.client.publish.timers import without_client
from corgi.wire.tls_messages import DescribeTlsReply


class Topics:
    """``mq.topics``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._topics = mq.topics

    def create(
        self,
        name: str,
        *,
        partitions: int = 1,
        colocate_with: str = "",
        exist_ok: bool = False,
        timeout: Duration = "10s",
        **config: Unpack[TopicSettings],
    ) -> TopicDescription:
        return self._thread.call(
            lambda: self._topics.create(
                name, partitions=partitions, colocate_with=colocate_with, exist_ok=exist_ok, timeout=timeout, **config
            )
        )

    def list(self, *, system: bool = False) -> list[TopicDescription]:
        return self._thread.call(lambda: self._topics.list(system=system))

    def describe(self, name: str) -> TopicDescription:
        return self._thread.call(lambda: self._topics.describe(name))

    def offsets(self, name: str, at: Time | str = "latest") -> dict[int, int]:
        return self._thread.call(lambda: self._topics.offsets(name, at))

    def offset_totals(self, topics: Sequence[TopicDescription]) -> dict[int, tuple[int, int]]:
        return self._thread.call(lambda: self._topics.offset_totals(topics))

    def fetch(self, topic: str | TopicDescription, partition: int, offset: int, *, bytes_max: int = 1) -> Fetched:
        return self._thread.call(lambda: self._topics.fetch(topic, partition, offset, bytes_max=bytes_max))

    def read(self, topic: str | TopicDescription, places: Iterable[tuple[int, int]]) -> builtins.list[Message[bytes]]:
        return self._thread.call(lambda: self._topics.read(topic, places))

    def alter(
        self, name: str, *, partitions: int = 0, timeout: Duration = "10s", **config: Unpack[TopicSettings]
    ) -> TopicDescription:
        return self._thread.call(lambda: self._topics.alter(name, partitions=partitions, timeout=timeout, **config))

    def delete(self, name: str, *, timeout: Duration = "10s") -> None:
        self._thread.call(lambda: self._topics.delete(name, timeout=timeout))

    def trim(self, name: str, before: Mapping[int, int] | str, *, timeout: Duration = "10s") -> dict[int, int]:
        return self._thread.call(lambda: self._topics.trim(name, before, timeout=timeout))

    def nodes(self) -> Sequence[NodeDescription]:
        return self._thread.call(self._topics.nodes)


class Queues:
    """``mq.queues``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._queues = mq.queues

    def list(
        self, topic: str, *, group: str, limit: int | None = None, exact: bool = False, most: int = 20
    ) -> QueueList:
        return self._thread.call(lambda: self._queues.list(topic, group=group, limit=limit, exact=exact, most=most))

    def page(self, topic: str, *, group: str, after: str | None = None, limit: int = 100) -> Page[QueueDescription]:
        return self._thread.call(lambda: self._queues.page(topic, group=group, after=after, limit=limit))

    def top(self, topic: str, *, limit: int | None = None, most: int = 20) -> QueueRates:
        return self._thread.call(lambda: self._queues.top(topic, limit=limit, most=most))

    def describe(self, topic: str, key: str | bytes, *, group: str) -> QueueDescription:
        return self._thread.call(lambda: self._queues.describe(topic, key, group=group))

    def peek(
        self, topic: str, key: str | bytes, *, group: str, limit: int | None = None, most: int = 10
    ) -> Sequence[Message[bytes]]:
        return self._thread.call(lambda: self._queues.peek(topic, key, group=group, limit=limit, most=most))

    def stats(self, topic: str, *, group: str) -> QueueStats:
        return self._thread.call(lambda: self._queues.stats(topic, group=group))

    def purge(self, topic: str, key: str | bytes, *, group: str, until: int | None = None) -> int:
        return self._thread.call(lambda: self._queues.purge(topic, key, group=group, until=until))

    def purge_all(self, topic: str, *, group: str, delayed: bool = True) -> int:
        return self._thread.call(lambda: self._queues.purge_all(topic, group=group, delayed=delayed))

    def pause(self, topic: str, *, group: str, key: str | bytes | None = None) -> None:
        self._thread.call(lambda: self._queues.pause(topic, group=group, key=key))

    def resume(self, topic: str, *, group: str, key: str | bytes | None = None) -> None:
        self._thread.call(lambda: self._queues.resume(topic, group=group, key=key))

    def configure(self, topic: str, *, group: str, **limits: Unpack[QueueLimits]) -> QueueControls:
        return self._thread.call(lambda: self._queues.configure(topic, group=group, **limits))

    def controls(self, topic: str, *, group: str) -> QueueControls:
        return self._thread.call(lambda: self._queues.controls(topic, group=group))

    def reopen(self, topic: str, partition: int, offsets: Sequence[int], *, group: str) -> None:
        self._thread.call(lambda: self._queues.reopen(topic, partition, offsets, group=group))


class Timer:
    """A delayed message. The synchronous form of `corgi.Timer`."""

    def __init__(self, thread: LoopThread | None, timer: AsyncTimer) -> None:
        self._thread = thread
        self._timer = timer
        self.id = timer.id
        self.topic = timer.topic
        self.partition = timer.partition
        self.due = timer.due
        self.duplicate = timer.duplicate

    def __repr__(self) -> str:
        return repr(self._timer)

    def __reduce__(self) -> tuple[object, ...]:
        return Timer, (None, self._timer)

    def __copy__(self) -> Timer:
        return Timer(self._thread, self._timer)

    def __deepcopy__(self, _memo: object) -> Timer:
        return self.__copy__()

    @property
    def name(self) -> str | None:
        return self._timer.name

    @property
    def time(self) -> datetime:
        return self._timer.time

    def cancel(self) -> None:
        if self._thread is None:
            raise without_client()
        self._thread.call(self._timer.cancel)


class TimerList(NamedTuple):
    total: int
    next: tuple[Timer, ...]


class Timers:
    """``mq.timers``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._timers = mq.timers

    def list(self, topic: str | None = None, *, limit: int | None = None, most: int = 100) -> TimerList:
        found = self._thread.call(lambda: self._timers.list(topic, limit=limit, most=most))
        return TimerList(found.total, tuple([Timer(self._thread, one) for one in found.next]))

    def page(self, topic: str | None = None, *, after: str | None = None, limit: int = 100) -> Page[Timer]:
        found = self._thread.call(lambda: self._timers.page(topic, after=after, limit=limit))
        return Page([Timer(self._thread, one) for one in found.items], found.next, found.total)

    def cancel(self, id: str, *, topic: str | None = None) -> None:
        self._thread.call(lambda: self._timers.cancel(id, topic=topic))


class Nodes:
    """``mq.nodes``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._nodes = mq.nodes

    def list(self) -> tuple[ClusterNode, ...]:
        return self._thread.call(self._nodes.list)

    def plan(self, *, drain: Sequence[int] = ()) -> Plan:
        return self._thread.call(lambda: self._nodes.plan(drain=drain))

    def safe_to_stop(self, *nodes: int) -> StopCheck:
        return self._thread.call(lambda: self._nodes.safe_to_stop(*nodes))

    def stop_checks(self) -> dict[int, StopCheck]:
        return self._thread.call(self._nodes.stop_checks)

    def tls(self) -> tuple[DescribeTlsReply, ...]:
        return self._thread.call(self._nodes.tls)

    def set_replicas(self, replicas: int) -> None:
        self._thread.call(lambda: self._nodes.set_replicas(replicas))

    def groups(self) -> int:
        return self._thread.call(self._nodes.groups)

    def set_groups(self, groups: int) -> None:
        self._thread.call(lambda: self._nodes.set_groups(groups))

    def settings(self) -> dict[str, int]:
        return self._thread.call(self._nodes.settings)

    def configure(self, **settings: int | str | None) -> None:
        self._thread.call(lambda: self._nodes.configure(**settings))

    def pause(self) -> None:
        self._thread.call(self._nodes.pause)

    def resume(self) -> None:
        self._thread.call(self._nodes.resume)

    def invite(self, *, valid: Duration = INVITE_S, count: int = 1) -> str:
        return self._thread.call(lambda: self._nodes.invite(valid=valid, count=count))

    def replace(self, node: int, *, valid: Duration = INVITE_S) -> str:
        return self._thread.call(lambda: self._nodes.replace(node, valid=valid))

    def drain(self, node: int, *, cancel: bool = False, force: bool = False, stay: bool = False) -> None:
        self._thread.call(lambda: self._nodes.drain(node, cancel=cancel, force=force, stay=stay))

    def remove(self, node: int, *, force: bool = False) -> int | None:
        return self._thread.call(lambda: self._nodes.remove(node, force=force))


class Groups:
    """``mq.groups``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._groups = mq.groups

    def list(self, *, timeout: Duration = "10s") -> list[GroupSummary]:
        return self._thread.call(lambda: self._groups.list(timeout=timeout))

    def describe(self, name: str, *, timeout: Duration = "10s") -> GroupDescription:
        return self._thread.call(lambda: self._groups.describe(name, timeout=timeout))

    def oldest(
        self, group: str | GroupDescription, *, limit: int = OLDEST_MAX, known: Iterable[OldestMessage] = ()
    ) -> builtins.list[OldestMessage]:
        return self._thread.call(lambda: self._groups.oldest(group, limit=limit, known=known))

    def reset(
        self,
        name: str,
        topic: str,
        to: ResetTo,
        *,
        partitions: Iterable[int] | None = None,
        timeout: Duration = "10s",
    ) -> dict[int, int]:
        return self._thread.call(lambda: self._groups.reset(name, topic, to, partitions=partitions, timeout=timeout))

    def delete(self, name: str, *, timeout: Duration = "10s") -> None:
        self._thread.call(lambda: self._groups.delete(name, timeout=timeout))
