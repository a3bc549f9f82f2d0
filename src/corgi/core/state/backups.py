"""The replicated state and commands of backups: the two barriers of a cut, and the pause after a restore (ADR 23).

Invariant: a cut is ``sealed`` only if its second barrier was applied in the slot directly after its first.
"""

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base.cluster.command import Buffer
from corgi.base.ids import Slot
from corgi.base.support.decoding import decode_or_none

CUTS_MAX = 1024  # remembered cuts; a backup is incremental only relative to one of them

CutId = Annotated[int, Meta(ge=1, le=2**63 - 1)]


class Barrier(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of a CUT command."""

    cut: CutId
    second: bool


class BackupState(NamedTuple):
    """One Paxos group's record of backups.

    Attributes:
        cuts: The ids of the latest cuts, oldest first. If a cut is listed, the values that were copied from it belong
            to this log, and not to another cluster that has the same cluster id.
        slot: The slot of the latest cut's first barrier.
        sealed: The latest cut whose barriers were adjacent, or 0.
        paused: The group was restored from a backup, and nothing expires or fires until an operator resumes it.
    """

    cuts: tuple[int, ...] = ()
    slot: Slot = Slot(0)
    sealed: int = 0
    paused: bool = False

    def after(self, barrier: Barrier, slot: Slot) -> BackupState:
        """Return the state after applying a barrier in ``slot``."""
        if not barrier.second:
            return self._replace(cuts=(*self.cuts, barrier.cut)[-CUTS_MAX:], slot=slot)
        return self._replace(sealed=barrier.cut) if self.began(barrier.cut, Slot(slot - 1)) else self

    def began(self, cut: int, slot: Slot) -> bool:
        """Return whether the latest first barrier is that of ``cut``, and was applied in ``slot``."""
        return self.cuts[-1:] == (cut,) and self.slot == slot


NO_BACKUPS = BackupState()

_decode = msgspec.msgpack.Decoder(Barrier).decode


def encode_barrier(cut: int, *, second: bool) -> bytes:
    return msgspec.msgpack.encode(Barrier(cut, second))


def decode_barrier(body: Buffer) -> Barrier | None:
    """Decode the body of a CUT command. Return None if it is malformed."""
    return decode_or_none(_decode, body)
