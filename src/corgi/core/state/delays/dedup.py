"""Deduplication IDs: which publishes a Paxos group has stored recently, and with what result.

A publish takes its ID in the command that appends its batch. The entry is refused while an earlier one is in force.
Each entry carries a token chosen by the client for one call, so a retry after a lost reply recognises its own entry.

Every entry also frees the expired entries of one bucket, which keeps the table within a few percent of its live size.
Of the entries that share a command, only one in ENTRIES_PER_SWEEP does, unless the table is nearly full.
From feature level 11, ticks free the rest once publishes have stopped, as they do on a node whose memory is full.

From feature level 5, an application's ID is stored under a **portable** key: its topic, its partition, and a digest
that is the same in every cluster. A standby can copy such an entry. Earlier entries count until they expire.

From feature level 6, an ID can be freed. Its entry stays, so that a late retry of its publish is still recognised.

From feature level 8, a batch of jobs takes its ID before its transaction commits, and adds a second entry for its
offset. The commit moves that one to its ``commit_key``, where it proves the commit after the message is deleted.

From feature level 9, an entry can hold the name of a unique job, and then has no window (``unique_names``).

From feature level 12, an application's ID applies to one message key. The ID of a job or a batch may add a second
entry with the same window, under its ``submitter_key``. That has the digest of a user in place of a token.
A unique job adds one too, which has no position, and expires with its name.

Invariant: the table holds at most IDS_MAX + RESERVED_MAX entries, and its layout is the same on every replica.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from hashlib import blake2b
from struct import Struct
from typing import Annotated, NamedTuple, override

import msgspec
from msgspec import Meta

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.levels import NEWEST, STANDBY_JOBS, Level, remembered_ms
from corgi.base.mirroring.job_state import DEDUP_ID
from corgi.core.state.packed_table import BucketRun, FrozenTable, PackedTable

IDS_MAX = 2_000_000  # in one Paxos group; 48 or 54 bytes each
RESERVED_MAX = 100_000  # further entries, which only a ``ReservedEntry`` can take
ID_BYTES = 16
TOKEN_BYTES = 12
SWEEPS_WHEN_FULL = 64  # buckets
SWEEPS_PER_NAME_SWEEP = 8  # which costs more, as it checks the job of each name in its bucket
ENTRIES_PER_SWEEP = 4
SWEEP = b"s"  # the body of a TICK that sweeps the table (level 11)
SWEEPS_PER_TICK = 64  # buckets
SWEPT_FROM = 1_000  # entries; a smaller table is not worth a tick
STALE_SHARE = 1 / 8  # of the entries, from which ticks sweep; steady publishes leave less
SAMPLED_BUCKETS = 8  # from which the number of held names is estimated

_TIME_BYTES = 6
_TIME_MAX = (1 << 8 * _TIME_BYTES) - 1
_HEAD = Struct(f">{_TIME_BYTES}s{_TIME_BYTES}sq{TOKEN_BYTES}s")  # expiry, log time, result, token
_PORTABLE = Struct(f">IH{ID_BYTES}s")  # topic, partition, digest
_SWEEP_CYCLE = 1 << 24
_NAME_EXPIRY_MS = 1 << 47  # in thousands of years. On a standby, it differs by the elapsed times of the two clusters.
_WINDOW_EXPIRY_MS_MAX = 1 << 46
_WINDOWS_END = _WINDOW_EXPIRY_MS_MAX.to_bytes(_TIME_BYTES, "big")  # the records of names sort after this
_NO_POSITION = bytes(_TIME_BYTES) + (-1).to_bytes(8, signed=True)  # neither a due time nor an offset, after the expiry


class DedupEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of a command that publishes at most once. ``due_ms`` is -1 unless the message is delayed.

    From feature level 5, a ``portable`` key is stored instead of ``id``, and a stored entry with either refuses it.
    """

    id: Annotated[bytes, Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
    token: Annotated[bytes, Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]
    window_ms: Annotated[int, Meta(ge=0, le=2**40)]
    due_ms: Annotated[int, Meta(ge=-1, le=2**62)] = -1
    portable: Annotated[bytes, Meta(max_length=_PORTABLE.size)] = b""

    def keys(self, level: Level) -> tuple[bytes, ...]:
        """Return the keys that refuse the entry. It is stored under the first."""
        is_portable = level >= STANDBY_JOBS and len(self.portable) == _PORTABLE.size
        return (self.portable, self.id) if is_portable else (self.id,)


class KeyedEntry(DedupEntry, frozen=True, array_like=True, gc=False):
    """The entry of an ID that applies to one message key, and is stored under the portable key ``keyed`` (level 12).

    An entry for the whole partition, such as one from an earlier level, refuses it too. For a letter's copy, and in an
    SQS FIFO queue, it is such an entry itself, and ``keyed`` equals ``portable``.
    """

    keyed: Annotated[bytes, Meta(min_length=_PORTABLE.size, max_length=_PORTABLE.size)] = bytes(_PORTABLE.size)
    submitter: Annotated[bytes, Meta(max_length=TOKEN_BYTES)] = b""

    @override
    def keys(self, level: Level) -> tuple[bytes, ...]:
        return self.keyed, self.portable, self.id


class ReservedEntry(DedupEntry, frozen=True, array_like=True, gc=False):
    """The entry of an operator's request, which publishers must not crowd out (level 6)."""


class RetryEntry(DedupEntry, frozen=True, array_like=True, gc=False):
    """The entry of a job's copy, which is stored as settled for the consumer groups that had the original (level 8)."""

    topic: int = 0
    partition: int = 0
    settled_for: tuple[str, ...] = ()


class BatchEntry(DedupEntry, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The entry of a batch of jobs, which an earlier command has stored at ``offset`` (level 8)."""

    offset: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    submitter: Annotated[bytes, Meta(max_length=TOKEN_BYTES)] = b""  # from level 12

    def uncommitted(self) -> DedupEntry:
        """Return the entry for its offset. It is not portable, because a standby may never see the abort."""
        key = self.portable[:-ID_BYTES] + self.offset.to_bytes(ID_BYTES, "big")
        return DedupEntry(_uncommitted_key(key), self.token, self.window_ms)


class UniqueEntry(DedupEntry, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The entry of a job that also takes the portable key ``name`` (level 9). ``id`` recognises its call's retries."""

    name: Annotated[bytes, Meta(min_length=_PORTABLE.size, max_length=_PORTABLE.size)] = bytes(_PORTABLE.size)
    submitter: Annotated[bytes, Meta(max_length=TOKEN_BYTES)] = b""  # from level 12


_WITH_SUBMITTER = (KeyedEntry, BatchEntry, UniqueEntry)


class Freed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record that ends the windows of these keys. With a ``token``, the entries of other calls stay."""

    keys: tuple[bytes, ...]
    token: bytes | None = None


class Published(NamedTuple):
    """The result of the publish that holds an ID. Either ``offset`` or ``due_ms`` is -1."""

    token: bytes
    timestamp_ms: int
    offset: int
    due_ms: int


HasEnded = Callable[[TopicId, int, Published], bool]  # given the topic and the partition of a unique job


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

    def portable(self, elapsed_ms: int, *, ended: bool = False) -> Iterator[tuple[tuple[TopicId, int], bytes] | None]:
        """Yield the partition and the row for a standby of each portable entry, or None if its window has ended.

        With ``ended``, those entries have rows too, which end their windows on the standby.
        """
        for record in FrozenTable(_HEAD.size, {_PORTABLE.size: self.table.buckets.get(_PORTABLE.size, [])}).records():
            expires, stored, result, token = _HEAD.unpack_from(record)
            topic, partition, digest = _PORTABLE.unpack_from(record, _HEAD.size)
            left_ms = int.from_bytes(expires, "big") - self.ahead_ms - elapsed_ms
            row = DEDUP_ID.pack(digest, token, max(left_ms, 0), int.from_bytes(stored, "big"), result)
            yield ((topic, partition), row) if left_ms > 0 or ended else None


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

    def holder(self, key: bytes, elapsed_ms: int) -> bytes | None:
        """Return the token of the entry with this key, unless its window has ended."""
        record = self._table.get(key)
        if record is None:
            return None
        expires, _, _, token = _HEAD.unpack_from(record)
        return bytes(token) if expires > _time(elapsed_ms + self._ahead_ms) else None

    def submitter(self, key: bytes, token: bytes) -> bytes:
        """Return who has submitted the job with this token under a portable key, or empty bytes if that is unknown."""
        found = self.find(submitter_key(key, token))
        return b"" if found is None else found.token

    def find_name(self, key: bytes) -> Published | None:
        """Return the latest job with a unique name. A delayed job keeps its ``due_ms`` when it gets an offset."""
        record = self._table.get(key)
        return None if record is None else _named_job(record)

    def name_holder(self, key: bytes) -> Published | None:
        """Like ``find_name``, unless a sweep has found that the job has ended."""
        record = self._table.get(key) or b""
        return _named_job(record) if _is_name(record) else None

    def refusing_job(self, entry: UniqueEntry, has_ended: HasEnded) -> Published | None:
        """Return the job that has the entry's name, if it is unfinished or the entry's own call has stored it."""
        holder = self.name_holder(entry.name)
        if holder is None:
            return None
        topic, partition, _ = _PORTABLE.unpack(entry.name)
        return holder if holder.token == entry.token or not has_ended(topic, partition, holder) else None

    def held_names(self, has_ended: HasEnded) -> int:
        """Return the number of names whose jobs are unfinished. In a large table, this is an estimate."""
        keys, total = self._table.sample(_PORTABLE.size, SAMPLED_BUCKETS)
        held = 0
        for key in keys:
            topic, partition, _ = _PORTABLE.unpack(key)
            job = self.name_holder(key)
            held += job is not None and not has_ended(topic, partition, job)
        return held * total // max(len(keys), 1)

    def put_name(self, key: bytes, job: Published, expires_ms: int = _NAME_EXPIRY_MS) -> None:
        self._put(key, expires_ms, job.due_ms + 1, job.offset, job.token)

    def take_name(self, entry: UniqueEntry, offset: int, elapsed_ms: int) -> None:
        """Give a name to the job of an entry that ``check`` has accepted."""
        if (earlier := self.name_holder(entry.name)) is not None:
            self._expire_submitter(entry.name, earlier, elapsed_ms)
        self.put_name(entry.name, Published(entry.token, -1, offset if entry.due_ms < 0 else -1, entry.due_ms))
        if entry.submitter:
            self.put_name(submitter_key(entry.name, entry.token), Published(entry.submitter, -1, -1, -1))

    def _expire_submitter(self, name: bytes, job: Published, elapsed_ms: int) -> None:
        key = submitter_key(name, job.token)
        if (submitter := self.find_name(key)) is not None:
            self.put_name(key, submitter, elapsed_ms)

    def free(self, freed: Freed, elapsed_ms: int) -> None:
        for key in freed.keys:
            holder = self.holder(key, elapsed_ms)
            record = self._table.get(key)
            if record is not None and holder is not None and freed.token in (None, holder):
                _, stored, result, _ = _HEAD.unpack_from(record)
                self._put(key, elapsed_ms, int.from_bytes(stored, "big"), result, holder)

    def check(
        self,
        entry: DedupEntry,
        elapsed_ms: int,
        level: Level,
        horizon_ms: int,
        has_ended: HasEnded | None = None,
        sweeps: bool = True,
    ) -> None:
        """Raise CorgiError "duplicate" or "too-many-dedup-ids" unless the entry may be added.

        A call that finds its unique name taken is remembered with that job, unless the table is full. Otherwise, a late
        copy of its request would be stored once that job has ended, although its caller has received a duplicate.
        """
        keys = (entry.keyed, entry.portable, entry.id) if isinstance(entry, KeyedEntry) else entry.keys(level)  # hot
        records, is_unique = [self._table.get(key) for key in keys], isinstance(entry, UniqueEntry)
        for record in filter(None, records):
            expires, _, _, token = _HEAD.unpack_from(record)
            if token == entry.token or expires > _time(elapsed_ms + self._ahead_ms) or is_unique:
                raise CorgiError("duplicate")
        job = self.refusing_job(entry, has_ended) if has_ended is not None and isinstance(entry, UniqueEntry) else None
        if job is None and not sweeps:
            return
        reserve = RESERVED_MAX if isinstance(entry, ReservedEntry) else 0
        if isinstance(entry, _WITH_SUBMITTER) and entry.submitter:
            reserve = -1  # it adds two entries
        forgotten_ms = min(elapsed_ms - remembered_ms(level), horizon_ms)
        if job is not None:
            with suppress(CorgiError):
                self._make_space(forgotten_ms, level, 0, elapsed_ms, has_ended)
                self._put(entry.id, elapsed_ms, 0, job.offset if job.due_ms < 0 else -job.due_ms - 1, job.token)
            raise CorgiError("duplicate")
        if records[0] is None:
            self._make_space(forgotten_ms, level, reserve, elapsed_ms, has_ended)

    def check_each(
        self, entries: Sequence[DedupEntry], elapsed_ms: int, level: Level, horizon_ms: int, has_ended: HasEnded
    ) -> None:
        """Like ``check``, for entries that are added together."""
        keys = [key for one in entries for key in ((one.keyed,) if isinstance(one, KeyedEntry) else one.keys(level))]
        names = [entry.name for entry in entries if isinstance(entry, UniqueEntry)]
        if len({*keys, *names}) < len(keys) + len(names):
            raise CorgiError("duplicate")
        fits_up_to = IDS_MAX + RESERVED_MAX * isinstance(entries[0], ReservedEntry) - len(entries) - len(names)
        fits_up_to -= len([entry for entry in entries if isinstance(entry, _WITH_SUBMITTER) and entry.submitter])
        every = ENTRIES_PER_SWEEP if len(self._table) <= fits_up_to else 1
        for at, entry in enumerate(entries):
            self.check(entry, elapsed_ms, level, horizon_ms, has_ended, not at % every)
        if len(self._table) > fits_up_to:
            raise _table_full()

    def add(self, entry: DedupEntry, offset: int, elapsed_ms: int, log_time_ms: int, level: Level = NEWEST) -> None:
        """Record an entry that ``check`` has accepted."""
        result = offset if entry.due_ms < 0 else -entry.due_ms - 1
        key = entry.keyed if isinstance(entry, KeyedEntry) else entry.keys(level)[0]
        self._put(key, elapsed_ms + entry.window_ms, log_time_ms, result, entry.token)
        if isinstance(entry, _WITH_SUBMITTER) and entry.submitter and not isinstance(entry, UniqueEntry):
            key = submitter_key(key, entry.token)
            self._put(key, elapsed_ms + entry.window_ms, log_time_ms, result, entry.submitter)

    def committed(self, topic: int, partition: int, offset: int) -> None:
        """Record the commit of a transaction that starts at this offset, if a batch there has taken an ID."""
        key = commit_key(topic, partition, offset)
        record = self._table.pop(_uncommitted_key(key))
        if record is not None:
            self._table.put(record[: _HEAD.size], key)

    def copy(self, topic: TopicId, partition: int, rows: bytes, elapsed_ms: int, level: Level) -> int:
        """Add the rows of a mirrored partition, and return when the last window ends. Raises CorgiError."""
        if len(rows) % DEDUP_ID.size:
            raise CorgiError("invalid-argument")
        until_ms = 0
        for digest, token, left_ms, stored_ms, result in DEDUP_ID.iter_unpack(rows):
            key = portable_key(topic, partition, digest)
            if self._table.get(key) is None:
                self._make_space(elapsed_ms - remembered_ms(level), level)
            self._put(key, elapsed_ms + left_ms, stored_ms, result, token)
            if left_ms < _WINDOW_EXPIRY_MS_MAX:
                until_ms = max(until_ms, elapsed_ms + left_ms)
        return until_ms

    def _put(self, key: bytes, expires_ms: int, stored_ms: int, result: int, token: bytes) -> None:
        self._table.put(_HEAD.pack(_time(expires_ms + self._ahead_ms), _time(stored_ms), result, token), key)

    def _sweep_names(self, bucket: int, elapsed_ms: int, has_ended: HasEnded) -> None:
        """Let the names of ended jobs in one bucket expire. A standby sees that as a change."""
        for record in self._table.records_above(_PORTABLE.size, bucket, _WINDOWS_END):
            topic, partition, _ = _PORTABLE.unpack_from(record, _HEAD.size)
            if _is_name(record) and has_ended(topic, partition, job := _named_job(record)):
                self.put_name(record[_HEAD.size :], job, elapsed_ms)
                self._expire_submitter(record[_HEAD.size :], job, elapsed_ms)

    def _make_space(
        self, forgotten_ms: int, level: Level, reserve: int = 0, elapsed_ms: int = 0, has_ended: HasEnded | None = None
    ) -> None:
        """Free entries that expired before this time. An entry outlives its window, for the retries of its call."""
        forgotten = _time(forgotten_ms + self._ahead_ms)
        for _ in range(SWEEPS_WHEN_FULL):
            number = self._next_bucket
            if has_ended is not None and not number % SWEEPS_PER_NAME_SWEEP:
                self._sweep_names(number // SWEEPS_PER_NAME_SWEEP, elapsed_ms, has_ended)
            self._next_bucket = self._table.trim_bucket(ID_BYTES, number, forgotten)
            if level >= STANDBY_JOBS:
                self._table.trim_bucket(_PORTABLE.size, number, forgotten)
                self._next_bucket = (number + 1) % _SWEEP_CYCLE
            if len(self._table) < IDS_MAX + reserve:
                return
        raise _table_full()

    def needs_sweep(self, elapsed_ms: int, has_ended: HasEnded) -> bool:
        """Return whether a sample of the table has many expired entries, or names of jobs that have ended."""
        if len(self._table) < SWEPT_FROM:
            return False
        forgotten = _time(elapsed_ms - remembered_ms(NEWEST) + self._ahead_ms)

        def is_stale(record: bytes) -> bool:
            if record <= _WINDOWS_END:
                return record < forgotten
            topic, partition, _ = _PORTABLE.unpack_from(record, _HEAD.size)
            return _is_name(record) and has_ended(topic, partition, _named_job(record))

        sample = list(self._table.spread_sample(2 * SAMPLED_BUCKETS))
        return sum(map(is_stale, sample)) > STALE_SHARE * len(sample)

    def sweep(self, elapsed_ms: int, level: Level, has_ended: HasEnded) -> None:
        """Free the expired entries of the next buckets, and let the names of their ended jobs expire."""
        forgotten = _time(elapsed_ms - remembered_ms(level) + self._ahead_ms)
        for _ in range(SWEEPS_PER_TICK):
            number = self._next_bucket % self._table.width()  # a larger one would jump whenever the table shrinks
            self._sweep_names(number, elapsed_ms, has_ended)
            self._table.trim_bucket(ID_BYTES, number, forgotten)
            self._table.trim_bucket(_PORTABLE.size, number, forgotten)
            self._next_bucket = number + 1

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


def portable_key(topic: int, partition: int, digest: bytes) -> bytes:
    return _PORTABLE.pack(topic, partition, digest)


def commit_key(topic: int, partition: int, offset: int) -> bytes:
    """Return the key that a batch's token holds from its commit until the end of its ID's window."""
    return portable_key(topic, partition, offset.to_bytes(ID_BYTES, "big"))


def submitter_key(key: bytes, token: bytes) -> bytes:
    """Return the key that records the submitter of a job, in the partition of a portable key."""
    return key[:-ID_BYTES] + blake2b(token, digest_size=ID_BYTES, person=b"submitter").digest()


def _is_name(record: bytes) -> bool:
    """Return whether a record is that of a name which has not expired, and not that of its submitter."""
    return record > _WINDOWS_END and not record.startswith(_NO_POSITION, _TIME_BYTES)


def _named_job(record: bytes) -> Published:
    _, stored, result, token = _HEAD.unpack_from(record)
    return Published(token, -1, max(result, -1), int.from_bytes(stored, "big") - 1)


def _table_full() -> CorgiError:
    return CorgiError("too-many-dedup-ids", f"a Paxos group remembers at most {IDS_MAX} deduplication IDs")


def _uncommitted_key(key: bytes) -> bytes:
    return blake2b(key, digest_size=ID_BYTES, person=b"uncommitted").digest()


def _time(ms: int) -> bytes:
    return (0 if ms < 0 else ms if ms < _TIME_MAX else _TIME_MAX).to_bytes(_TIME_BYTES, "big")
