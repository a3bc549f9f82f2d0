"""The format of NODE records, which describe nodes and their disks. ``identity`` and ``unsynced_votes`` interpret them.

Invariant: fields are only ever added.
"""

import msgspec

from corgi.base.ids import Ballot, GroupId, Slot
from corgi.base.ports import LogRecord, RecordKind

NO_GROUP = GroupId(0xFFFF)


class NodeRecord(msgspec.Struct, array_like=True, frozen=True):
    """The body of a NODE record. ``peer`` 0 describes this node; otherwise it names a peer's known disk.

    For a peer, ``durable_to`` is how far its log was durable, or -1 if not stated. For this node it identifies the
    recovery.
    """

    peer: int
    incarnation: bytes = b""
    recovering: bool = False
    durable_to: int = -1
    repeated: bool = False  # repeated at the start of a segment
    accepted: str = ""  # a loss that the operator accepted; the other fields are then unused
    memory: str = ""  # set in records about memory groups: the name of the loss, or "-" for a hole in the log
    cut: tuple[tuple[GroupId, Slot], ...] = ()  # these groups discard everything after these slots
    # these groups discard everything; their snapshots at these slots are void
    emptied: tuple[tuple[GroupId, Slot], ...] = ()
    another: bool = False  # a peer remembers another disk of this node, so this disk's contents must be discarded


def log_record(record: NodeRecord) -> LogRecord:
    """Wrap the body in a log record."""
    body = msgspec.msgpack.encode(record)
    return LogRecord(RecordKind.NODE, NO_GROUP, Ballot(0), Slot(0), Slot(0), body)
