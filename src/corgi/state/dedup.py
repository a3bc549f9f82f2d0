"""Deduplication IDs: which publishes a Paxos group has stored recently, and with what result.

A publish claims its ID in the command that appends its batch. The claim is refused while an earlier one is in force.
Each claim carries a token chosen by the client for one call, so a retry after a lost reply recognises its own claim.

Every claim also frees the expired entries of one bucket, which keeps the table within a few percent of its live size.

Invariant: the table holds at most IDS_MAX entries, and its layout is the same on every replica.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base.errors import CorgiError
from corgi.base.levels import Level, remembered_ms
from corgi.state.packed_table import BucketRun, FrozenTable, PackedTable

IDS_MAX = 2_000_000  # in one Paxos group; 48 bytes each
ID_BYTES = 16
TOKEN_BYTES = 12
SWEEPS_WHEN_FULL = 64  # buckets

_TIME_BYTES = 6
_TIME_MAX = (1 << 8 * _TIME_BYTES) - 1
_HEAD = Struct(f">{_TIME_BYTES}s{_TIME_BYTES}sq{TOKEN_BYTES}s")  # expiry, log time, result, token


class Claim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of a command that publishes at most once. ``due_ms`` is -1 unless the message is delayed."""

    id: Annotated[bytes, Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
    token: Annotated[bytes, Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]
    window_ms: Annotated[int, Meta(ge=0, le=2**40)]
    due_ms: Annotated[int, Meta(ge=-1, le=2**62)] = -1


class Published(NamedTuple):
    """The result of the publish that holds an ID. Either ``offset`` or ``due_ms`` is -1."""

    token: bytes
    timestamp_ms: int
    offset: int
    due_ms: int


class DedupSection(msgspec.Struct, frozen=True, array_like=True):
    """One snapshot section."""

    ahead_ms: int
    next_bucket: int
    runs: Sequence[BucketRun] = ()


class CapturedIds(NamedTuple):
    """The table at one slot."""

    table: FrozenTable
    ahead_ms: int
    next_bucket: int

    def sections(self) -> Iterator[DedupSection]:
        for run in self.table.runs():
            yield DedupSection(self.ahead_ms, self.next_bucket, [run])


class DedupIds:
    """The IDs of one Paxos group. Expiry times are elapsed time plus ``_ahead_ms``, which LOG_TIME commands add to."""

    __slots__ = ("_ahead_ms", "_next_bucket", "_table")

    def __init__(self) -> None:
        self._table = PackedTable(_HEAD.size)
        self._ahead_ms = 0
        self._next_bucket = 0

    def __len__(self) -> int:
        return len(self._table)

    def find(self, id_: bytes) -> Published | None:
        """Return the latest publish with this ID, whether or not its window has ended."""
        record = self._table.get(id_)
        if record is None:
            return None
        _, stored, result, token = _HEAD.unpack_from(record)
        return Published(token, int.from_bytes(stored, "big"), max(result, -1), max(-result - 1, -1))

    def check(self, claim: Claim, elapsed_ms: int, level: Level, horizon_ms: int) -> None:
        """Raise CorgiError "duplicate" or "too-many-dedup-ids" unless the claim may be added."""
        now_ms, record = elapsed_ms + self._ahead_ms, self._table.get(claim.id)
        if record is not None:
            expires, _, _, token = _HEAD.unpack_from(record)
            if token == claim.token or expires > _time(now_ms):
                raise CorgiError("duplicate")
            return
        old_ms = now_ms - remembered_ms(level)  # an entry outlives its window, for the retries of its call
        forgotten = _time(min(old_ms, horizon_ms + self._ahead_ms))
        for _ in range(SWEEPS_WHEN_FULL):
            self._next_bucket = self._table.trim_bucket(ID_BYTES, self._next_bucket, forgotten)
            if len(self._table) < IDS_MAX:
                return
        raise CorgiError("too-many-dedup-ids", f"a Paxos group remembers at most {IDS_MAX} deduplication IDs")

    def add(self, claim: Claim, offset: int, elapsed_ms: int, log_time_ms: int) -> None:
        """Record a claim that ``check`` has accepted."""
        self._table.pop(claim.id)
        expires = _time(elapsed_ms + self._ahead_ms + claim.window_ms)
        result = offset if claim.due_ms < 0 else -claim.due_ms - 1
        self._table.add(_HEAD.pack(expires, _time(log_time_ms), result, claim.token), claim.id)

    def set_time_back(self, by_ms: int) -> None:
        """Keep the remaining time of every window when log time is corrected."""
        if len(self._table):
            self._ahead_ms += by_ms

    def freeze(self) -> CapturedIds:
        return CapturedIds(self._table.freeze(), self._ahead_ms, self._next_bucket)

    def load(self, section: DedupSection) -> None:
        """Add a snapshot section. Raises ValueError."""
        self._ahead_ms, self._next_bucket = section.ahead_ms, section.next_bucket
        for run in section.runs:
            self._table.load(run)


def _time(ms: int) -> bytes:
    return min(max(ms, 0), _TIME_MAX).to_bytes(_TIME_BYTES, "big")
