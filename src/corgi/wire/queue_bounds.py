"""Validation of queue requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.queue_controls import check_change
from corgi.wire import queue_messages as q
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, U32, check_partition, check_range

SLEEP_SESSIONS = 2  # session timeouts between the heartbeats of a sleeping worker
SLEEP_SESSIONS_MAX = 3 * SLEEP_SESSIONS  # after which a silent one expires
ROOM_MAX = 10_000  # in-flight messages per worker
REASON_MAX = 200  # characters of a failure reason
SETTLED_MAX = 10_000  # per request
NUMBERS_MAX = 100_000  # attachments per connection
SESSION_MS_MIN, SESSION_MS_MAX = 500, 3_600_000
DELAY_MS_MAX = 30 * 86_400_000
LEASE_MS_MAX = 12 * 3_600_000  # of one extension
FOUND_MAX = 1_000
HOT_MAX = 100
TOKEN_BYTES_MAX = 64
KEY_BYTES_MAX = 65_536


def _group(name: str) -> None:
    if not 1 <= len(name) <= NAME_CHARS_MAX:
        raise CorgiError("invalid-argument", f"a consumer group needs a name of 1 to {NAME_CHARS_MAX} characters")


def _key(key: bytes | None) -> None:
    if key is not None and len(key) > KEY_BYTES_MAX:
        raise CorgiError("invalid-argument", f"a queue's key may have at most {KEY_BYTES_MAX} bytes")


def _work(message: q.Work) -> None:
    check_range("number", message.number, 0, U32)
    check_partition(message.topic, message.partition)
    _group(message.group)
    _group(message.worker)
    _group(message.session or message.worker)
    _key(message.queue)
    check_range("room", message.room, 0, ROOM_MAX)
    check_range("messages held", len(message.held), 0, ROOM_MAX)
    check_range("messages named", len(message.named), 0, ROOM_MAX)
    for _, key, _ in message.named:
        _key(key)
    check_range("session_ms", message.session_ms, SESSION_MS_MIN, SESSION_MS_MAX)
    check_range("start", message.start, -1, I64)


def _settle(message: q.SettleMessages) -> None:
    check_partition(message.topic, message.partition)
    _group(message.group)
    entries = (message.done, message.again, message.reopened, message.dead, message.extended)
    check_range("messages settled", sum(map(len, entries)), 1, SETTLED_MAX)
    check_range("resets", message.resets, -1, U32)
    check_range("attempts_max", message.attempts_max, 0, U32)
    if (message.dead or message.extended or message.attempts_max) and (message.results or message.reopened):
        raise CorgiError("invalid-argument", "a request with receipts can neither store results nor reopen messages")
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)
    check_range("reasons", len(message.reasons), 0, SETTLED_MAX)  # the leader validates each entry
    check_range("messages postponed", len(message.postponed), 0, SETTLED_MAX)
    check_range("attempts", len(message.attempts), 0, SETTLED_MAX)
    check_range("the length of a token", len(message.token or b""), 0, TOKEN_BYTES_MAX)
    check_range("the length of a worker's name", len(message.worker), 0, NAME_CHARS_MAX)


def _numbers(message: q.StopWork | q.StillWorking) -> None:
    check_range("numbers", len(message.numbers), 0, NUMBERS_MAX)


def _still_working(message: q.StillWorking) -> None:
    _numbers(message)
    check_range("numbers", len(message.whole) + len(message.asleep), 0, NUMBERS_MAX)
    check_range("ages", len(message.ages), 0, ROOM_MAX)
    check_range("messages begun", len(message.begun), 0, NUMBERS_MAX)
    check_range("messages started", sum([1 + len(offsets) for _, offsets in message.started]), 0, 2 * ROOM_MAX)


def _find(message: q.FindQueues) -> None:
    check_partition(message.topic, message.partition)
    _group(message.group)
    _key(message.queue)
    check_range("queues wanted", message.most, 1, FOUND_MAX)
    check_range("budget_ms", message.budget_ms, 0, TIMEOUT_MS_MAX)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)


def _find_hot(message: q.FindHotQueues) -> None:
    check_partition(message.topic, message.partition)
    check_range("queues wanted", message.most, 1, HOT_MAX)


def _count(message: q.CountQueues | q.PurgeQueues | q.ControlQueues) -> None:
    check_partition(message.topic, message.partition)
    _group(message.group)


def _purge(message: q.PurgeQueues) -> None:
    _count(message)
    check_range("before", message.before, -1, I64)
    check_range("the length of a client's name", len(message.by), 0, NAME_CHARS_MAX)


def _control(message: q.ControlQueues) -> None:
    _count(message)
    check_change(message.change)
    check_range("the length of a client's name", len(message.by), 0, NAME_CHARS_MAX)


QUEUE_CHECKS: dict[type[WireMessage], Callable[[Any], None]] = {
    q.Work: _work,
    q.SettleMessages: _settle,
    q.StopWork: _numbers,
    q.StillWorking: _still_working,
    q.FindQueues: _find,
    q.FindHotQueues: _find_hot,
    q.CountQueues: _count,
    q.PurgeQueues: _purge,
    q.ControlQueues: _control,
}
