"""Idempotent producers (KIP-98): the last five batches of each producer in a partition, as replicated state.

Invariant: a producer id, epoch and sequence are stored once, unless digests prove that they were reused for other
records. Batches are stored in sequence order and without gaps, unless they were spooled. A refused batch changes
nothing here.
"""

from array import array

from corgi.base import errors
from corgi.base.batches.batch_digests import DIGEST_BYTES, NO_DIGEST, has_other_records, is_stated
from corgi.base.cluster.command import Buffer
from corgi.base.ids import Offset
from corgi.base.limits import PRODUCER_WINDOW
from corgi.core.state.outcomes import AppendResult

SEQUENCE_MASK = 0x7FFF_FFFF  # sequence numbers wrap from 2^31 - 1 to 0

OUT_OF_ORDER = AppendResult(errors.OUT_OF_ORDER_SEQUENCE, Offset(-1))
FENCED = AppendResult(errors.PRODUCER_FENCED, Offset(-1))
UNNUMBERED = AppendResult(errors.CORRUPT_BATCH, Offset(-1))

_WINDOW_CELLS = 2 * PRODUCER_WINDOW
_DIGESTS_BYTES = DIGEST_BYTES * PRODUCER_WINDOW


class Producer:
    """One producer in one partition.

    Attributes:
        window: The first sequence and base offset of each recent batch, oldest first. The batches are consecutive, so
            each ends where the next starts, and the last ends at ``next_sequence``.
        digests: Those of the window's newest batches, joined. Batches from before ``levels.BATCH_DIGESTS`` have none.
        holes: Ranges of lower sequences (first, end) that are not known to be stored. They may still arrive from a
            spool; see ``spooled``.
    """

    __slots__ = ("digests", "epoch", "holes", "log_time_ms", "next_sequence", "window")

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.next_sequence = 0
        self.log_time_ms = 0  # of its last batch; an idle producer is eventually forgotten
        self.window: array[int] = array("q")
        self.digests = b""
        self.holes: tuple[tuple[int, int], ...] = ()

    def remember(self, first: int, delta: int, base_offset: Offset, log_time_ms: int, digest: Buffer = b"") -> None:
        """Record that the sequences ``first`` to ``first + delta`` were stored at ``base_offset``."""
        window = self.window
        self.log_time_ms = log_time_ms
        if first != self.next_sequence and window:  # they were reused
            if window[-2] != first:
                self._overwrite(first, delta, base_offset, digest)
                return
            del window[-2:]
            self.digests = self.digests[:-DIGEST_BYTES]
        window.append(first)
        window.append(base_offset)
        if len(window) > _WINDOW_CELLS:
            del window[:2]
        if digest or self.digests:
            self.digests = (self.digests + (digest or NO_DIGEST))[-_DIGESTS_BYTES:]
        self.next_sequence = (first + delta + 1) & SEQUENCE_MASK

    def offset_of(self, first: int, delta: int) -> Offset | None:
        """Return the base offset of the batch with exactly these sequences, or None if it is not in the window."""
        age = self._age_of(first, delta)
        return None if age is None else Offset(self.window[-2 * age - 1])

    def has_reused(self, epoch: int, first: int, delta: int, batch: Buffer) -> bool:
        """Return whether a batch has other records than the one that was stored under its sequences.

        KafkaJS, whose batches have stated digests, may also reuse them for another number of records:

        1. A batch is stored, and the response is lost.
        2. KafkaJS takes its sequences back. Without keys, it retries the records in other partitions.
        3. Its next batch for this partition begins with the same sequence.
        """
        if epoch != self.epoch or not self.digests:
            return False
        is_taken_back = self.window[-2] == first and is_stated(self._digest(0))
        age = 0 if is_taken_back else self._age_of(first, delta)
        return age is not None and has_other_records(batch, self._digest(age))

    def _age_of(self, first: int, delta: int) -> int | None:
        """Return how many batches follow the one with exactly these sequences, or None if it is not in the window."""
        end = self.next_sequence
        after = (first + delta + 1) & SEQUENCE_MASK
        for age, start in enumerate(self.window[-2::-2]):
            if start == first and end == after:
                return age
            end = start
        return None

    def _digest(self, age: int) -> bytes:
        end = len(self.digests) - age * DIGEST_BYTES
        return self.digests[end - DIGEST_BYTES : end] if end > 0 else NO_DIGEST

    def _overwrite(self, first: int, delta: int, base_offset: Offset, digest: Buffer) -> None:
        """Replace an earlier batch of the window. The producer continues after its latest one."""
        age = self._age_of(first, delta)
        assert age is not None
        self.window[-2 * age - 1] = base_offset
        end = len(self.digests) - age * DIGEST_BYTES
        if end > 0:
            self.digests = self.digests[: end - DIGEST_BYTES] + digest + self.digests[end:]

    def copy(self) -> Producer:
        twin = Producer(self.epoch)
        twin.next_sequence = self.next_sequence
        twin.log_time_ms = self.log_time_ms
        twin.window = self.window[:]
        twin.digests = self.digests
        twin.holes = self.holes
        return twin


def judge(
    known: Producer | None, epoch: int, first: int, delta: int, *, expired: bool
) -> tuple[AppendResult | None, Producer | None]:
    """Check a batch's sequence. Return (result, None) if it is not to be appended, or else (None, state to update).

    ``expired`` means that the producer's state may have been forgotten, so any first sequence is accepted.
    """
    if epoch < 0 or first < 0:
        return UNNUMBERED, None
    if known is None:
        if first != 0 and not expired:
            return OUT_OF_ORDER, None
        new = Producer(epoch)
        new.holes = ((0, first),) if first else ()
        return None, new
    if epoch < known.epoch:
        return FENCED, None
    if epoch > known.epoch:
        if first != 0:
            return OUT_OF_ORDER, None
        return None, Producer(epoch)
    stored = known.offset_of(first, delta)
    if stored is not None:
        return AppendResult(errors.OK, stored), None
    if first != known.next_sequence:
        return OUT_OF_ORDER, None
    return None, known
