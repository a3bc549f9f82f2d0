"""Timestamps for topics with ``timestamp_type=LogAppendTime``, which the leader sets as it proposes a value.

Every write passes through here, whether it comes from a client, a timer, a spool or a transaction. The timestamp is
part of the value, so all replicas store the same one. As in Kafka, only the batch header changes: a flag tells readers
to use the batch's maximum timestamp for each record. The size stays the same.
"""

from corgi.base.cluster.command import (
    COMMAND_HEADER,
    COMMAND_HEADER_BYTES,
    FENCE,
    FLAG_FENCED,
    Buffer,
    CommandKind,
    decode_data,
)
from corgi.base.errors import CorgiError
from corgi.base.records import set_append_time
from corgi.core.state.group_state import GroupState

_APPENDING = (CommandKind.DATA, CommandKind.SPOOLED)


def with_append_time(state: GroupState, command: Buffer, now_ms: int) -> Buffer:
    """Return the encoded command, or a copy in which the batches for such topics have the timestamp ``now_ms``."""
    _, kind, flags, *_ = COMMAND_HEADER.unpack_from(command)
    if kind not in _APPENDING:
        return command
    end = len(command) - (FENCE.size if flags & FLAG_FENCED else 0)
    try:
        data = decode_data(memoryview(command)[COMMAND_HEADER_BYTES:end], COMMAND_HEADER_BYTES)
    except CorgiError:
        return command  # every replica will refuse it
    appends = [one for one in data.appends if one.topic in state.append_time_topics]
    if not appends:
        return command
    stamped = bytearray(command)
    for one in appends:
        set_append_time(memoryview(stamped)[one.at : one.at + one.length], now_ms)
    return stamped
