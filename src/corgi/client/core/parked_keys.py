"""The failing keys of a unit on a plain topic whose later messages were dropped from memory, so that others continue.

A key's *head* is its failing message, and its *followers* wait behind that. They would fill the consumer's memory and
the ranges of its checkpoint, and so stop the partition.

1. The consumer *parks* the failing keys: it drops their followers below the *cut*, the first other unfinished message.
2. Its checkpoint then stays at the oldest head. Below the cut it covers only the last complete offset, the *anchor*.
3. The notes of that checkpoint say what its ranges cannot: everything below ``end`` is complete, except each parked key
   from some offset on.
4. When a head is finished, the unit starts again at its checkpoint, as for a new owner, and skips what is complete.

Invariants: a reader that ignores the notes repeats messages, and loses none. The notes say nothing beyond the
checkpoint's last range, so a copy of the topic that has all its ranges also has the messages that the notes cover.
"""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import chain

from corgi.base.support.offset_ranges import union
from corgi.client.core.progress import RANGES_MAX, Progress, Range

PARKED_MAX = 100  # per unit in the stored notes, which must fit in a checkpoint's metadata
Unfinished = tuple[int, int | None]  # an offset, and the digest of the key whose later messages are unfinished too


class ParkedKeys:
    """The parked keys of one unit, including those of earlier owners. Nothing is known from ``end`` on."""

    __slots__ = ("_anchor", "_blocker", "_cut", "_heads", "_keyless", "_keys", "_with_dropped", "end")

    def __init__(self, end: int = 0, unfinished: Iterable[Unfinished] = ()) -> None:
        self.end = end
        self._keys: dict[int, int] = {}  # the first unfinished offset, by digest
        self._keyless: set[int] = set()
        self._cut = 0
        self._anchor = -1
        self._blocker = -1  # the message at which ``cut_for`` last stopped
        self._heads: dict[int, int | None] = {}  # the digests of this owner's heads, by offset
        self._with_dropped: set[int] = set()  # the heads whose followers must be read again
        self._add(unfinished)

    def is_complete(self, offset: int, key: bytes | None) -> bool:
        """Return whether a newly read message was finished before."""
        if offset >= self.end or offset in self._keyless:
            return False
        return key is None or offset < self._keys.get(_digest(key), self.end)

    def has_dropped(self, head: int) -> bool:
        """Return whether followers of the message at this offset must be read again."""
        return head in self._with_dropped

    def needs_rewind(self, progress: Progress) -> bool:
        """Return whether a finished head has dropped followers. No key can be parked until they are read again."""
        return any(head not in progress.open for head in self._with_dropped)

    def is_blocked(self, progress: Progress, heads: Mapping[int, object]) -> bool:
        """Return whether the cut cannot have advanced since ``cut_for``, whose cost grows with the heads."""
        return self._blocker in progress.open and self._blocker not in heads

    def cut_for(
        self, progress: Progress, heads: Mapping[int, object], followers: Iterable[int], *, exact: bool
    ) -> int | None:
        """Return the offset below which these heads' followers can be dropped, or None if it would not advance.

        With ``exact``, the stored notes must have every key, since the next owner may repeat nothing.
        """
        waiting, count, cut = set(followers), 0, progress.position
        for offset in progress.open:
            count += offset in heads
            if (exact and count > PARKED_MAX) or not (offset in heads or offset in waiting):
                cut = self._blocker = offset
                break
        return cut if cut > self._cut and min(waiting, default=cut) < cut else None

    def park(
        self, progress: Progress, cut: int, heads: Mapping[int, bytes | None], dropped: Mapping[int, Sequence[int]]
    ) -> None:
        """Drop followers from ``progress``. Below the cut, only they and the ``heads`` are unfinished.

        ``heads`` has the key of each, and ``dropped`` the followers of those that have any.
        """
        complete = (offset for offset in range(cut - 1, self._cut - 1, -1) if offset not in progress.open)
        self._anchor = next(complete, self._last_complete(progress))
        for offset in chain(*dropped.values()):
            progress.done(offset)
        self._cut, self.end = cut, max(self.end, cut)
        still_unread = self._keys.items() if cut < self.end else ()
        self._keys = {digest: max(first, cut) for digest, first in still_unread}
        self._keyless = {offset for offset in self._keyless if offset >= cut}
        self._heads = {offset: None if key is None else _digest(key) for offset, key in heads.items()}
        self._with_dropped.update(dropped)
        self._add(self._heads.items())

    def checkpoint(self, progress: Progress) -> tuple[int, tuple[Range, ...]]:
        """Return the checkpoint of ``progress`` without the dropped messages, which that takes for complete."""
        offset, ranges = progress.checkpoint()
        if not self._with_dropped:
            return offset, ranges
        first_unfinished = min(offset, *[head + (head not in progress.open) for head in self._with_dropped])
        above_cut = [(max(first, self._cut), end) for first, end in ((0, offset), *ranges) if end > self._cut]
        anchor = self._last_complete(progress)
        (_, offset), *rest = union([(-1, first_unfinished), (anchor, anchor + 1)], above_cut)
        return offset, tuple(rest[:RANGES_MAX])

    def unfinished(self, progress: Progress) -> list[Unfinished]:
        """Return what is unfinished below ``end``, unless the checkpoint covers it."""
        finished = {head: digest for head, digest in self._heads.items() if head not in progress.open}
        keys = self._keys | {digest: head + 1 for head, digest in finished.items() if digest is not None}
        keyless = [(offset, None) for offset in sorted(self._keyless - finished.keys())]
        return [*[(first, digest) for digest, first in keys.items()], *keyless]

    def _last_complete(self, progress: Progress) -> int:
        return max([self._anchor, *[head for head in self._heads if head not in progress.open]])

    def _add(self, unfinished: Iterable[Unfinished]) -> None:
        for offset, digest in unfinished:
            if digest is None:
                self._keyless.add(offset)
            else:
                self._keys[digest] = offset


def _digest(key: bytes) -> int:
    return int.from_bytes(blake2b(key, digest_size=8).digest())
