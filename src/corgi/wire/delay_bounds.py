"""Validation of the requests for delayed messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.wire import delay_messages as d
from corgi.wire.messages import WireMessage
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_partition, check_range

ID_BYTES_MAX = 64
DUE_MS_MAX = 2**53  # beyond any calendar date
LISTED_MAX = 10_000


def _id(id_: bytes) -> None:
    if not 1 <= len(id_) <= ID_BYTES_MAX:
        raise CorgiError("invalid-argument", f"a timer id must have 1 to {ID_BYTES_MAX} bytes, not {len(id_)}")


def _publish(message: d.PublishLater) -> None:
    _id(message.id)
    check_partition(message.topic, message.partition)
    check_range("due_ms", message.due_ms, -1, DUE_MS_MAX)
    if message.after:
        _id(message.after)
    check_range("not_before_ms", message.not_before_ms, 0, DUE_MS_MAX)
    check_range("delay_ms", message.delay_ms, 0, DUE_MS_MAX // 2)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)


def _cancel(message: d.CancelTimer) -> None:
    _id(message.id)
    check_range("offset", message.offset, -1, 2**63 - 1)
    check_partition(message.topic, message.partition)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)


def _list(message: d.ListTimers) -> None:
    check_range("limit", message.most, 1, LISTED_MAX)
    check_range("the length of after", len(message.after or b""), 0, 2 * ID_BYTES_MAX)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)


DELAY_CHECKS: dict[type[WireMessage], Callable[[Any], None]] = {
    d.PublishLater: _publish,
    d.CancelTimer: _cancel,
    d.ListTimers: _list,
}
