"""Delay headers: a batch is split by due time, and is stored once however often the client retries."""

import cProfile
from typing import Any

import pytest

from corgi.base import errors, levels
from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.records import Header, encode_batch, read_batch, restamped
from corgi.broker.service.delay_headers import TIMES_MAX, due_ms
from corgi.broker.service.validation import check_writable
from corgi.core.state.commands import encode_feature_level
from one_node import OneNode, produce_of

HOUR_MS = 3_600_000


class DelayedTopic:
    """A topic with delays enabled, and an idempotent producer."""

    def __init__(self, **config: str) -> None:
        self.node = OneNode()
        self.node.recorded_level = levels.NEWEST
        for group in self.node.groups:
            self.node.apply(group, [self.node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))])
        self.topic = self.node.create("t", 1, config={"delays": "true", **config})
        self.client = self.node.client()
        self.group = self.node.groups[self.node.group_of(self.topic, 0)]

    def batch(self, *delays: int | None, sequence: int = -1, **more: object) -> bytes:
        """Return a batch with one record per delay in milliseconds. For None, the record has no delay header."""
        records = [
            (b"k", b"%d" % i, [] if delay is None else [("corgi-delay-ms", b"%d" % delay)], 5)
            for i, delay in enumerate(delays)
        ]
        producer = {"producer_id": 7, "producer_epoch": 0, "base_sequence": sequence} if sequence >= 0 else {}
        return encode_batch(records, **producer, **more)  # type: ignore[arg-type]

    def send(self, batch: bytes) -> tuple[int, int]:
        """Produce a batch and return (error, offset)."""
        reply = self.client.call(*produce_of(2, (self.topic, 0, batch)))
        (result,) = reply.results
        return result[:2]

    @property
    def stored(self) -> tuple[int, int]:
        """The number of published messages and the number of timers."""
        return self.node.log(self.topic, 0).end, len(self.group.machine.timers.by_id)

    def published(self) -> list[bytes | None]:
        return [record.value for record in self.records()]

    def headers(self) -> int:
        return sum(bool(record.headers) for record in self.records())

    def records(self) -> list[Any]:
        log, found = self.node.log(self.topic, 0), list[Any]()
        for i in range(log.count):
            entry = log.entry(i)
            value = memoryview(self.node.slots[self.group.id, entry.slot])
            found += read_batch(value[entry.at : entry.at + entry.length])
        return found


def test_overdue_message_does_not_overtake_waiting_ones() -> None:
    world = DelayedTopic()
    due_ms = world.node.wall_ms() + 1_000

    def send(value: bytes, when_ms: int) -> int:
        return world.send(encode_batch([(b"k", value, [("corgi-deliver-at", b"%d" % when_ms)], 5)]))[1]

    send(b"first", due_ms)
    world.node.time += 1.002  # the timer is due, but has not fired yet
    send(b"second", due_ms)
    world.node.wait(1.0)
    assert world.published() == [b"first", b"second"]
    assert send(b"third", due_ms - 1) == 2, "no timer had this due time"


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_mixed_batch_stores_due_messages_and_delays_the_rest(codec: str) -> None:
    world = DelayedTopic()
    batch = world.batch(None, HOUR_MS, 0, 2 * HOUR_MS, HOUR_MS, sequence=0, codec=codec)
    assert world.send(batch) == (0, -1), "a split batch has no single base offset"
    assert world.stored == (2, 3)
    assert world.published() == [b"0", b"2"]
    assert world.headers() == 1, "only the message with a zero delay keeps its header"
    world.node.wait(HOUR_MS / 1000 + 1)
    assert world.published() == [b"0", b"2", b"1", b"4"]
    world.node.wait(HOUR_MS / 1000)
    assert world.published() == [b"0", b"2", b"1", b"4", b"3"]
    assert world.stored == (5, 0)
    assert world.headers() == 1


def test_resent_batch_duplicates_neither_messages_nor_timers() -> None:
    world = DelayedTopic()
    mixed, later = world.batch(None, HOUR_MS, sequence=0), world.batch(HOUR_MS, HOUR_MS, sequence=2)
    for batch in (mixed, mixed, later, later, mixed):
        assert world.send(batch) == (0, -1)
        assert world.stored[0] == 1
    assert world.stored == (1, 3)
    world.node.wait(HOUR_MS / 1000 + 1)
    assert world.send(later) == (0, -1), "the retry has a later due time, but is still deduplicated"
    assert world.stored == (4, 0)


def test_fully_delayed_batch_advances_the_producer_sequence() -> None:
    world = DelayedTopic()
    assert world.send(world.batch(HOUR_MS, HOUR_MS, HOUR_MS, sequence=0)) == (0, -1)
    assert world.send(world.batch(None, sequence=2))[0] == errors.OUT_OF_ORDER_SEQUENCE
    assert world.send(world.batch(HOUR_MS, sequence=4))[0] == errors.OUT_OF_ORDER_SEQUENCE
    assert world.send(world.batch(None, sequence=3)) == (0, 0)
    assert world.stored == (1, 3)


def test_delayed_batch_resent_after_its_due_time_is_a_duplicate() -> None:
    world = DelayedTopic()
    due = b"%d" % (world.node.wall_ms() + HOUR_MS)
    records: list[tuple[bytes, bytes, list[Header], int]] = [(b"k", b"v", [("corgi-deliver-at", due)], 5)]
    batch = encode_batch(records, producer_id=7, producer_epoch=0, base_sequence=0)
    assert world.send(batch) == (0, -1)
    world.node.wait(HOUR_MS / 1000 + 1)
    assert world.send(batch) == (0, -1)
    assert world.stored == (1, 0)


def test_non_idempotent_producers_can_delay() -> None:
    world = DelayedTopic(queues="true")
    assert world.send(world.batch(None, HOUR_MS)) == (0, -1)
    assert world.send(world.batch(HOUR_MS)) == (0, -1)
    assert world.stored == (1, 2)


def test_a_topic_without_delays_does_not_look_at_headers() -> None:
    world = DelayedTopic(delays="false")
    assert world.send(world.batch(None, HOUR_MS)) == (0, 0)
    assert world.stored == (2, 0)


def test_transactional_messages_are_not_delayed() -> None:
    world = DelayedTopic()
    batch = restamped(world.batch(HOUR_MS, sequence=0), 7, 0, 0, transactional=True)
    assert batch[22] & ATTRIBUTE_TRANSACTIONAL
    assert world.send(bytes(batch))[0] == errors.INVALID_RECORD
    place = world.node.services.router.to_write(world.topic, 0)
    with pytest.raises(CorgiError, match="in a transaction cannot be delayed"):
        check_writable(place, memoryview(world.batch(None, HOUR_MS)))
    check_writable(place, memoryview(world.batch(None, 0)))  # a zero delay, as on a republished message, is allowed


def test_large_batch_is_split_without_calls_for_each_message() -> None:
    world = DelayedTopic()
    batch = world.batch(*[HOUR_MS] * 4_000)
    profile = cProfile.Profile(builtins=False)
    assert profile.runcall(world.send, batch) == (0, -1)
    assert world.stored == (0, 4_000)
    sliced = ("in_order", "_next_record")  # they fill the release schedule, in steps
    functions = [entry for entry in profile.getstats() if not isinstance(entry.code, str)]  # 3.14 adds built-ins
    counts = [entry.callcount for entry in functions if entry.code.co_name not in sliced]
    assert max(counts) < 2_000


def test_due_times_per_batch_are_limited() -> None:
    world = DelayedTopic()
    assert world.send(world.batch(*range(1, TIMES_MAX + 1)))[0] == 0
    assert world.send(world.batch(*range(1, TIMES_MAX + 2)))[0] == errors.RECORD_TOO_LARGE
    world.node.wait(TIMES_MAX / 1000 + 1)
    assert world.stored == (TIMES_MAX, 0)


SOUND: dict[str, tuple[list[Header], int]] = {
    "none": ([("other", b"1"), ("corgi-delayed", b"x")], 0),
    "after a delay": ([("corgi-delay-ms", b"250")], 1250),
    "at a time": ([("a", None), ("corgi-deliver-at", b"999")], 999),
    "at once": ([("corgi-deliver-at", b"0")], 1),
}


@pytest.mark.parametrize("name", SOUND)
def test_delay_headers_are_parsed(name: str) -> None:
    headers, expected = SOUND[name]
    assert due_ms(headers, 1000) == expected


@pytest.mark.parametrize(
    "headers",
    [
        [("corgi-delay-ms", b"1s")],
        [("corgi-delay-ms", b"-1")],
        [("corgi-delay-ms", b"")],
        [("corgi-delay-ms", None)],
        [("corgi-delay-ms", b"999999999999")],
        [("corgi-deliver-at", b"1" * 40)],
        [("corgi-deliver-at", b"2026-01-01")],
        [("corgi-deliver-at", b"0"), ("corgi-delay-ms", b"1")],
    ],
)
def test_invalid_delay_headers_are_refused(headers: list[Header]) -> None:
    with pytest.raises(CorgiError, match=r"header corgi-del|only one corgi-del") as caught:
        due_ms(headers, 1000)
    assert caught.value.code == "invalid-record"
