"""The record of a transactional name: its format, and the phases of the name's latest transaction."""

from enum import IntEnum

import msgspec

from corgi.base.ids import GroupId, TopicId
from corgi.core.state.atomic.transaction_records import TRANSACTION


class Phase(IntEnum):
    """The phase of a name's latest transaction. The numbers are stored on disk."""

    DONE = 0
    OPEN = 1
    COMMIT = 2  # decided; the markers are being written
    ABORT = 3
    STAGED = 4  # sent in one request, and committed once all of its parts are stored; see ``in_doubt``

    @property
    def shown(self) -> str:
        """The name that users see."""
        return _SHOWN[self]


_SHOWN = ("done", "open", "committing", "aborting", "open")

NEXT = {
    (Phase.DONE, Phase.DONE): "another producer takes the name",
    (Phase.DONE, Phase.OPEN): "a transaction is opened",
    (Phase.DONE, Phase.STAGED): "a transaction is sent in one request",
    (Phase.DONE, Phase.ABORT): "parts of a transaction were found without a record",
    (Phase.OPEN, Phase.OPEN): "it writes to more partitions",
    (Phase.OPEN, Phase.COMMIT): "its producer commits it",
    (Phase.OPEN, Phase.ABORT): "its producer aborts it, another producer takes the name, or it times out",
    (Phase.STAGED, Phase.ABORT): "a part of it was refused, or did not arrive in time",
    (Phase.COMMIT, Phase.DONE): "its markers are applied in every group",
    (Phase.COMMIT, Phase.OPEN): "it is complete, and the next transaction is opened",
    (Phase.COMMIT, Phase.STAGED): "it is complete, and the next transaction is sent in one request",
    (Phase.ABORT, Phase.DONE): "its markers are applied in every group",
    (Phase.ABORT, Phase.OPEN): "it is complete, and the next transaction is opened",
    (Phase.ABORT, Phase.STAGED): "it is complete, and the next transaction is sent in one request",
    (Phase.STAGED, Phase.DONE): "it is committed in every group",
    (Phase.STAGED, Phase.OPEN): "it is complete, and the next transaction is opened",
    (Phase.STAGED, Phase.STAGED): "it is complete, and the next transaction is sent in one request",
}  # docs/adr/0009-transactions.md has this table


class TransactionState(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The body of a record. ``committed`` and ``timed_out`` describe transaction ``number`` once it is done.

    ``ended_by`` is the producer ID and epoch that ended the transaction, if that began a new epoch (see ``epochs``).
    ``resumed_by`` is the producer ID and epoch that asked to continue in this epoch. Both last until the next
    transaction is opened, so that a repeated request gets the same answer.
    """

    producer_id: int
    epoch: int
    number: int
    state: Phase = Phase.DONE
    committed: bool = False
    timed_out: bool = False
    groups: tuple[GroupId, ...] = ()
    partitions: tuple[tuple[TopicId, int], ...] = ()
    life_ms: int = 0
    started_ms: int = 0
    ended_by: tuple[int, int] | None = None
    resumed_by: tuple[int, int] | None = None


encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(TransactionState).decode


def done(found: TransactionState) -> TransactionState:
    """Return the record as it is once the markers are applied."""
    committed = found.state in (Phase.COMMIT, Phase.STAGED)
    return msgspec.structs.replace(found, state=Phase.DONE, committed=committed, groups=(), partitions=())


def key_of(name: str) -> bytes:
    return TRANSACTION + name.encode()
