"""The watched jobs of one partition, indexed by the leader's pending work."""

from collections.abc import Iterable, Iterator, Mapping

from corgi.broker.queues.flows.records import Watched
from corgi.core.state.queues.settled import Settled

BLOCK = 1 << 13  # offsets that are compared with the settled set in one operation


def flip(blocks: dict[int, int], offsets: Iterable[int]) -> None:
    """Invert the bits of these offsets, which are stored by the number of their block."""
    for offset in offsets:
        if bits := blocks.pop(offset // BLOCK, 0) ^ 1 << offset % BLOCK:
            blocks[offset // BLOCK] = bits


class WatchList:
    """It follows the stored buckets.

    Attributes:
        buckets: The watched jobs, by their bucket and token.
        unlocated: Those without an offset.
        waking: Those whose postponements are to be ended.
        cancelling: Those that are to be cancelled.
        woken: For a job that was woken since its head was written, the ``wake`` that is done.
        unread: The offsets of those whose journals no attempt has read since. A late postponement can still undo that.
    """

    def __init__(self) -> None:
        self.buckets: dict[int, dict[bytes, Watched]] = {}
        self.unlocated: dict[bytes, Watched] = {}
        self.waking: dict[bytes, Watched] = {}
        self.cancelling: dict[bytes, Watched] = {}
        self.woken: dict[bytes, int] = {}
        self.unread: dict[bytes, int] = {}
        self._by_token: dict[bytes, Watched] = {}
        self._tokens: dict[int, list[bytes]] = {}  # by offset; a topic that was created again can have several
        self._blocks: dict[int, int] = {}  # a bit for each of those offsets

    def __bool__(self) -> bool:
        return bool(self.buckets)

    def replace(self, token: bytes, old: Watched | None, new: Watched | None) -> None:
        if old is not None:
            self._remove(token, old)
        if new is None or not new.wake:
            self.woken.pop(token, None)
            self.unread.pop(token, None)
        if new is None:
            return
        self.buckets.setdefault(new.bucket, {})[token] = self._by_token[token] = new
        if new.offset < 0:
            self.unlocated[token] = new
            return
        self._tokens.setdefault(new.offset, []).append(token)
        self._blocks[new.offset // BLOCK] = self._blocks.get(new.offset // BLOCK, 0) | 1 << new.offset % BLOCK
        if new.wake and new.wake != self.woken.get(token):
            self.waking[token] = new
        if new.is_cancelled:
            self.cancelling[token] = new

    def at(self, offset: int) -> list[tuple[bytes, Watched]]:
        """Return the jobs at an offset, each after its token."""
        return [(token, self._by_token[token]) for token in self._tokens.get(offset, ())]

    def offset_of(self, token: bytes) -> int:
        return self._by_token[token].offset if token in self._by_token else -1

    def forget(self, token: bytes) -> None:
        """Stop watching a job whose head is missing."""
        self.replace(token, self._by_token.get(token), None)

    def note_woken(self, token: bytes, watched: Watched) -> None:
        """Record a wake-up, unless a later one has become due meanwhile."""
        if self.waking.get(token) == watched:
            del self.waking[token]
            self.woken[token] = watched.wake
            self.unread[token] = watched.offset

    def is_done(self, token: bytes, wake: int) -> bool:
        """Return whether this wake-up has led to an attempt."""
        return self.woken.get(token) == wake and token not in self.unread

    def wake_again(self, token: bytes) -> None:
        """Make the wake-up of an unread job due again."""
        del self.unread[token], self.woken[token]
        self.waking[token] = self._by_token[token]

    def ended(self, settled: Settled, start: int, end: int, known: Mapping[int, int]) -> Iterator[tuple[bytes, int]]:
        """Yield the token and the offset of each job that is settled or outside its log, except the ``known`` bits."""
        for number, bits in self._blocks.items():
            first = number * BLOCK
            stored = (1 << min(max(end - first, 0), BLOCK)) - (1 << min(max(start - first, 0), BLOCK))
            over = bits & (settled.bits(first, BLOCK) | ~stored) & ~known.get(number, 0)
            while over:
                lowest = over & -over
                offset = first + lowest.bit_length() - 1
                yield from [(token, offset) for token in self._tokens[offset]]
                over ^= lowest

    def _remove(self, token: bytes, old: Watched) -> None:
        bucket = self.buckets.get(old.bucket, {})
        stored = bucket.pop(token, None)
        if not bucket:
            self.buckets.pop(old.bucket, None)
        for index in (self._by_token, self.unlocated, self.waking, self.cancelling):
            index.pop(token, None)
        if stored is None or stored.offset < 0:
            return
        tokens = self._tokens[stored.offset]
        tokens.remove(token)
        if not tokens:
            del self._tokens[stored.offset]
            flip(self._blocks, [stored.offset])
