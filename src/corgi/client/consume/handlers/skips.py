"""Detection of the messages that a batch handler has skipped after a rejection.

Release 0.5.0 delivered the later messages of a rejected key again, and its manual told handlers to skip them. To
acknowledge a skipped message would lose it. So the messages of a batch record whether their value was read.
"""

from __future__ import annotations

from typing import Any

from corgi.client.consume.delivered import BlockingDelivered, Delivered
from corgi.client.messages import Message

_VALUE_SLOT = vars(Message)["value"]
_stored = _VALUE_SLOT.__get__


class BatchDelivered(Delivered[Any], gc=False):
    """The copy of a message that a coroutine receives."""

    _was_read: bool = False


class BlockingBatchDelivered(BlockingDelivered[Any]):
    """The copy of a message that a thread receives."""


def for_thread(copy: BatchDelivered) -> BlockingBatchDelivered:
    """Wrap a message for a handler in a thread. This does not count as a read."""
    return BlockingBatchDelivered(
        copy.topic, copy.partition, copy.offset, copy.timestamp, copy.key, _stored(copy),
        copy.headers, copy.attempt, copy, _call_directly,
    )  # fmt: skip


def _call_directly(function: Any) -> Any:
    return function()


def _read(copy: BatchDelivered) -> Any:
    copy._was_read = True
    return _stored(copy)


def _read_in_thread(copy: BlockingBatchDelivered) -> Any:
    copy.inner._was_read = True
    return _stored(copy)


# The body of a Struct cannot replace a field with a property.
setattr(BatchDelivered, "value", property(_read, _VALUE_SLOT.__set__))  # noqa: B010
setattr(BlockingBatchDelivered, "value", property(_read_in_thread, _VALUE_SLOT.__set__))  # noqa: B010
