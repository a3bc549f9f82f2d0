"""The failing keys of a unit on a plain topic whose later messages were dropped from memory, so that others continue.

A key's *head* is its failing message, and its *followers* wait behind that. They would fill the consumer's memory and
the ranges of its checkpoint, and so stop the partition.

1. The consumer *parks* the failing keys: it drops their followers below the *cut*, the first other unfinished message.
2. Its checkpoint then stays at the oldest head. Below the cut it covers only the last complete offset, the *anchor*.
3. The notes of that checkpoint say what its ranges cannot: everything below ``end`` is complete, except each parked key
   from some offset on.
4. When a head is finished, the unit starts again at its checkpoint, as for a new owner, and skips what is complete.

The notes also cover the lowest ranges of a checkpoint that has too many, by listing the unfinished offsets among them.

Invariants: a reader that ignores the notes repeats messages, and loses none. The notes say nothing beyond the
checkpoint's last range, so a copy of the topic that has all its ranges also has the messages that the notes cover.
"""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import chain, takewhile
from sys import maxsize

from corgi.base.support.offset_ranges import union
from corgi.client.core.progress import RANGES_MAX, Progress, Range

PARKED_MAX = 100  # per unit in a checkpoint's metadata; ``parked_table`` has more
Unfinished = tuple[int, int | None]  # an offset, and the digest of the key whose later messages are unfinished too
Checkpoint = tuple[int, tuple[Range, ...]]


class ParkedKeys:
    """The parked keys of one unit, including those of earlier owners.

    Attributes:
        restored_end: The notes that the unit has started with say nothing from this offset on.
        open_heads: How many parked heads were unfinished at the last checkpoint. They take none of its ranges.
    """

    __slots__ = (
        "_anchor", "_blocker", "_cut", "_heads", "_restored_keys", "_restored_singles", "_with_dropped", "open_heads",
        "restored_end",
    )  # fmt: skip

    def __init__(self, end: int = 0, unfinished: Sequence[Unfinished] = ()) -> None:
        self.restored_end = end
        self.open_heads = 0
        self._restored_keys = {digest: offset for offset, digest in unfinished if digest is not None}
        self._restored_singles = {offset for offset, digest in unfinished if digest is None}
        self._cut = 0
        self._anchor = -1
        self._blocker = -1  # the message at which ``cut_for`` last stopped
        self._heads: dict[int, int | None] = {}  # the digests of this owner's heads, by offset
        self._with_dropped: set[int] = set()  # the heads whose followers must be read again

    def is_complete(self, offset: int, key: bytes | None) -> bool:
        """Return whether a newly read message was finished before."""
        if offset >= self.restored_end or offset in self._restored_singles:
            return False
        return key is None or offset < self._restored_keys.get(_digest(key), self.restored_end)

    def was_head(self, offset: int, key: bytes | None) -> bool:
        """Return whether the unit has started with this message as the first unfinished one of a parked key."""
        return offset < self.restored_end and key is not None and self._restored_keys.get(_digest(key)) == offset

    def has_dropped(self, head: int) -> bool:
        """Return whether followers of the message at this offset must be read again."""
        return head in self._with_dropped

    def needs_rewind(self, progress: Progress) -> bool:
        """Return whether a finished head has dropped followers. No key can be parked until they are read again."""
        return not progress.open.keys() >= self._with_dropped

    def is_blocked(self, progress: Progress, heads: Mapping[int, object]) -> bool:
        """Return whether the cut cannot have advanced since ``cut_for``, whose cost grows with the heads."""
        return self._blocker in progress.open and self._blocker not in heads

    def cut_for(
        self,
        progress: Progress,
        heads: Mapping[int, object],
        followers: Iterable[int],
        *,
        heads_max: int = maxsize,
        for_heads: bool = False,
    ) -> int | None:
        """Return the offset below which these heads can be parked, or None if that would drop no follower.

        With ``for_heads``, a further head suffices.
        """
        waiting, count, cut = set(followers), 0, progress.position
        for offset in progress.open:
            count += offset in heads
            if count > heads_max or not (offset in heads or offset in waiting):
                cut = self._blocker = offset
                break
        freed = chain(waiting, heads.keys() - self._heads.keys() if for_heads else ())
        return cut if cut > self._cut and min(freed, default=cut) < cut else None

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
        self._cut, known = cut, self._heads
        self._heads = {at: None if key is None else known.get(at) or _digest(key) for at, key in heads.items()}
        self._with_dropped.update(dropped)
        self.open_heads = len(heads)

    def checkpoint(self, progress: Progress, *, is_whole: bool) -> tuple[Checkpoint, int]:
        """Return the checkpoint of ``progress`` without the dropped messages, which that takes for complete.

        Also return the offset below which it needs the notes. If it has too many ranges, it omits the highest, whose
        messages the next owner repeats. With ``is_whole``, it leaves the lowest to the notes instead.
        """
        offset, ranges = progress.checkpoint(maxsize if is_whole or self._heads else RANGES_MAX)
        if self._heads:
            offset, ranges = self._above_cut(progress, offset, ranges)
        if is_whole and len(ranges) > RANGES_MAX:
            _, omitted_end = ranges[-RANGES_MAX - 1]
            return (offset, ranges[-RANGES_MAX:]), max(self._cut, omitted_end)
        return (offset, ranges[:RANGES_MAX]), self._cut

    def unfinished(self, progress: Progress, cut: int) -> list[Unfinished]:
        """Return what is unfinished below the ``cut`` of a checkpoint, and what earlier owners have left above it."""
        is_open = progress.open.__contains__
        keys = {digest: max(at, cut) for digest, at in self._restored_keys.items()} if cut < self.restored_end else {}
        for head, digest in self._heads.items():
            if digest is not None and (is_open(head) or head in self._with_dropped):
                keys[digest] = head if is_open(head) else head + 1
        singles = [offset for offset in takewhile(cut.__gt__, progress.open) if self._heads.get(offset) is None]
        singles += sorted([offset for offset in self._restored_singles if offset >= cut])
        return [*[(first, digest) for digest, first in keys.items()], *[(offset, None) for offset in singles]]

    def _above_cut(self, progress: Progress, offset: int, ranges: tuple[Range, ...]) -> Checkpoint:
        """Replace the ranges below the cut with the anchor, and forget the heads once nothing is left there."""
        self.open_heads = len(self._heads.keys() & progress.open.keys())
        if not self.open_heads and not self._with_dropped:
            self._heads = {}
            return offset, ranges
        first_unfinished = min([offset, *[head + 1 for head in self._with_dropped.difference(progress.open)]])
        above_cut = [(max(first, self._cut), end) for first, end in ((0, offset), *ranges) if end > self._cut]
        anchor = self._last_complete(progress)
        (_, offset), *rest = union([(-1, first_unfinished), (anchor, anchor + 1)], above_cut)
        return offset, tuple(rest)

    def _last_complete(self, progress: Progress) -> int:
        return max([self._anchor, *(self._heads.keys() - progress.open.keys())])


def _digest(key: bytes) -> int:
    return int.from_bytes(blake2b(key, digest_size=8).digest())
