"""A compact hash table of fixed-size records, for millions of entries that are rarely read.

A record is a fixed-size head followed by its id. Records whose ids have the same length share buckets: byte strings of
about BUCKET_RECORDS records in ascending order. The table grows and shrinks by one bucket at a time (linear hashing),
so no operation takes time in proportion to its size, and the garbage collector has nothing to visit.

The layout is part of the snapshot format: the bucket of an id follows from its CRC-32 and the number of buckets.

Invariant: a bucket is replaced, never changed in place, so a copy of the list of buckets is a consistent snapshot.
"""

from collections.abc import Generator, Iterator, Sequence
from itertools import zip_longest
from typing import NamedTuple
from zlib import crc32

BUCKET_RECORDS = 64  # the highest average number of records in a bucket
RUN_BUCKETS = 32  # buckets in one snapshot section
_COMPARED_PER_PAUSE = 8  # buckets


class BucketRun(NamedTuple):
    """Consecutive buckets for ids of one length, as stored in a snapshot."""

    id_bytes: int
    buckets: list[bytes]


class FrozenTable(NamedTuple):
    """A table at one point in time. ``buckets`` is keyed by the length of the ids."""

    head_bytes: int
    buckets: dict[int, list[bytes]]

    def records(self) -> Iterator[bytes]:
        """Yield all records, in no particular order."""
        for id_bytes, buckets in self.buckets.items():
            for bucket in buckets:
                yield from _split(bucket, self.head_bytes + id_bytes)

    def without(self, other: FrozenTable) -> Generator[None, None, FrozenTable]:
        """Return the records that another version lacks, as a table that can only be iterated. Yield to pause."""
        found: dict[int, list[bytes]] = {}
        for id_bytes, buckets in self.buckets.items():
            others = other.buckets.get(id_bytes, [])
            pairs = [(one, old) for one, old in zip_longest(buckets, others, fillvalue=b"") if one and one is not old]
            found[id_bytes] = []
            for count, (bucket, old) in enumerate(pairs, 1):
                found[id_bytes].append(self._without(bucket, old, id_bytes, other) if others else bucket)
                if not count % (_COMPARED_PER_PAUSE if others else 1_000):
                    yield
        return FrozenTable(self.head_bytes, found)

    def _without(self, bucket: bytes, old: bytes, id_bytes: int, other: FrozenTable) -> bytes:
        size, others = self.head_bytes + id_bytes, other.buckets[id_bytes]
        same = set(_split(old, size))
        records = [record for record in _split(bucket, size) if record not in same]
        if len(others) != len(self.buckets[id_bytes]):  # records have moved between buckets
            addressed = _Buckets(self.head_bytes, id_bytes, others)
            addressed.readdress()
            records = [record for record in records if addressed.get(record[self.head_bytes :]) != record]
        return b"".join(records)

    def runs(self) -> Iterator[BucketRun]:
        """Yield all buckets in the order that ``PackedTable.load`` needs."""
        for id_bytes, buckets in self.buckets.items():
            for first in range(0, len(buckets), RUN_BUCKETS):
                yield BucketRun(id_bytes, buckets[first : first + RUN_BUCKETS])


class PackedTable:
    """Records by id."""

    __slots__ = ("_by_length", "_head_bytes")

    def __init__(self, head_bytes: int) -> None:
        self._head_bytes = head_bytes
        self._by_length: dict[int, _Buckets] = {}

    def __len__(self) -> int:
        return sum([one.count for one in self._by_length.values()])

    def get(self, id_: bytes) -> bytes | None:
        """Return the record of an id, or None."""
        buckets = self._by_length.get(len(id_))
        return None if buckets is None else buckets.get(id_)

    def add(self, head: bytes, id_: bytes) -> None:
        """Add the record of an id that is not in the table."""
        buckets = self._by_length.get(len(id_))
        if buckets is None:
            buckets = self._by_length[len(id_)] = _Buckets(self._head_bytes, len(id_), [b""])
        buckets.add(head + id_, id_)

    def put(self, head: bytes, id_: bytes) -> None:
        """Add the record of an id, in place of any that it has."""
        buckets = self._by_length.get(len(id_))
        if buckets is None:
            self.add(head, id_)
        else:
            buckets.add(head + id_, id_, replace=True)

    def present(self, ids: Sequence[bytes]) -> list[bytes]:
        """Return those of the ids that are in the table. All have the same length."""
        buckets = self._by_length.get(len(ids[0]))
        return [] if buckets is None else buckets.present(ids)

    def add_consecutive(self, head: bytes, ids: Sequence[bytes]) -> None:
        """Add records with one head. The new ids ascend, have the same length, and no other id sorts between them."""
        length = len(ids[0])
        if length not in self._by_length:
            self._by_length[length] = _Buckets(self._head_bytes, length, [b""])
        self._by_length[length].add_consecutive(head, ids)

    def pop(self, id_: bytes) -> bytes | None:
        """Remove and return the record of an id, or return None."""
        buckets = self._by_length.get(len(id_))
        return None if buckets is None else buckets.pop(id_)

    def starting_with(self, prefix: bytes, hashed: int) -> list[bytes]:
        """Return the records that start with ``prefix`` in the buckets for ids with this CRC-32."""
        return [record for one in self._by_length.values() for record in one.starting_with(prefix, hashed)]

    def scan(self, id_bytes_min: int = 0) -> Iterator[list[bytes]]:
        """Yield current records, a few buckets at a time. The table may change in between.

        A record that is in the table all the time is yielded at least once.
        """
        for one in [one for length, one in self._by_length.items() if length >= id_bytes_min]:
            yield from one.scan()

    def trim_bucket(self, id_bytes: int, number: int, below: bytes) -> int:
        """Remove the records of one bucket that sort before ``below``. Return the number of the next bucket."""
        buckets = self._by_length.get(id_bytes)
        return 0 if buckets is None else buckets.trim(number % len(buckets.buckets), below)

    def records_above(self, id_bytes: int, number: int, above: bytes) -> list[bytes]:
        """Return those records of one bucket that sort after ``above``."""
        one = self._by_length.get(id_bytes)
        bucket = b"" if one is None else one.buckets[number % len(one.buckets)]
        size = self._head_bytes + id_bytes
        if bucket[-size:] <= above:
            return []
        return [record for record in _split(bucket, size) if record > above]

    def sample(self, id_bytes: int, buckets: int) -> tuple[list[bytes], int]:
        """Return the ids in the first buckets for this length, and the number of all ids of that length."""
        one = self._by_length.get(id_bytes)
        if one is None:
            return [], 0
        records = _split(b"".join(one.buckets[:buckets]), self._head_bytes + id_bytes)
        return [record[self._head_bytes :] for record in records], one.count

    def width(self) -> int:
        """Return the highest number of buckets for one length of id, which is at least 1."""
        return max([len(one.buckets) for one in self._by_length.values()], default=1)

    def spread_sample(self, buckets: int) -> Iterator[bytes]:
        """Yield the records of about this many evenly spaced buckets, and of fewer for the rarer lengths of id."""
        for id_bytes, one in self._by_length.items():
            for bucket in one.buckets[:: max(1, self.width() // buckets)]:
                yield from _split(bucket, self._head_bytes + id_bytes)

    def freeze(self) -> FrozenTable:
        """Return the current contents. This copies one reference per bucket."""
        return FrozenTable(self._head_bytes, {length: one.buckets[:] for length, one in self._by_length.items()})

    def load(self, run: BucketRun) -> None:
        """Append buckets from a snapshot. The table is usable after the last run. Raises ValueError."""
        if run.id_bytes < 1 or not run.buckets or any(len(b) % (self._head_bytes + run.id_bytes) for b in run.buckets):
            raise ValueError("a bucket does not hold whole records")
        if run.id_bytes not in self._by_length:
            self._by_length[run.id_bytes] = _Buckets(self._head_bytes, run.id_bytes, [])
        self._by_length[run.id_bytes].extend(run.buckets)


class _Buckets:
    """The records of all ids of one length.

    The buckets below ``_next_split`` and those above ``_mask`` are addressed with one more bit than the others.
    """

    __slots__ = ("_head_bytes", "_mask", "_next_split", "_size", "buckets", "count")

    def __init__(self, head_bytes: int, id_bytes: int, buckets: list[bytes]) -> None:
        self._head_bytes = head_bytes
        self._size = head_bytes + id_bytes
        self.buckets = buckets
        self.count = self._mask = self._next_split = 0

    def get(self, id_: bytes) -> bytes | None:
        bucket = self.buckets[self._number(id_)]
        at = find_field(bucket, id_, self._head_bytes, self._size)
        return None if at < 0 else bucket[at : at + self._size]

    def add(self, record: bytes, id_: bytes, *, replace: bool = False) -> None:
        number, size = self._number(id_), self._size
        bucket = self.buckets[number]
        if replace and id_ in bucket:
            self.pop(id_)
            self.add(record, id_)
            return
        if bucket[-size:] < record:
            self.buckets[number] = bucket + record
        else:
            self.buckets[number] = _inserted(bucket, record, size)
        self.count += 1
        if self.count > BUCKET_RECORDS * len(self.buckets):
            self._grow()

    def present(self, ids: Sequence[bytes]) -> list[bytes]:
        buckets = self.buckets
        likely = [id_ for id_, number in zip(ids, self._numbers(ids), strict=True) if id_ in buckets[number]]
        return [id_ for id_ in likely if self.get(id_) is not None]

    def add_consecutive(self, head: bytes, ids: Sequence[bytes]) -> None:
        self.count += len(ids)
        while self.count > BUCKET_RECORDS * len(self.buckets):
            self._grow()
        additions: dict[int, bytes] = {}
        for id_, number in zip(ids, self._numbers(ids), strict=True):
            additions[number] = additions.get(number, b"") + head + id_
        buckets = self.buckets
        size = self._size
        for number, records in additions.items():
            bucket = buckets[number]
            buckets[number] = bucket + records if bucket[-size:] < records else _inserted(bucket, records, size)

    def pop(self, id_: bytes) -> bytes | None:
        number = self._number(id_)
        bucket = self.buckets[number]
        at = find_field(bucket, id_, self._head_bytes, self._size)
        if at < 0:
            return None
        after = at + self._size
        self.buckets[number] = bucket[:at] + bucket[after:]
        self._removed(1)
        return bucket[at:after]

    def starting_with(self, prefix: bytes, hashed: int) -> Iterator[bytes]:
        bucket, size, at = self.buckets[self._number_of_hash(hashed)], self._size, 0
        while (at := find_field(bucket, prefix, 0, size, at)) >= 0:
            yield bucket[at : at + size]
            at += size

    def scan(self) -> Iterator[list[bytes]]:
        """Yield the records by the low bits of their hashes, which stay the same when buckets are split or joined."""
        classes = self._mask + 1
        for low_bits in range(classes):
            first = low_bits if len(self.buckets) >= classes else self._number_of_hash(low_bits)
            yield _split(b"".join(self.buckets[first::classes]), self._size)

    def trim(self, number: int, below: bytes) -> int:
        bucket, size, at = self.buckets[number], self._size, 0
        while at < len(bucket) and bucket[at : at + size] < below:
            at += size
        if at:
            self.buckets[number] = bucket[at:]
            self._removed(at // size)
        return number + 1

    def extend(self, buckets: Sequence[bytes]) -> None:
        self.buckets += buckets
        self.count += sum(map(len, buckets)) // self._size
        self.readdress()

    def _removed(self, count: int) -> None:
        self.count -= count
        while len(self.buckets) > 1 and self.count < BUCKET_RECORDS // 4 * len(self.buckets):
            self._shrink()

    def _number(self, id_: bytes) -> int:
        hashed = crc32(id_)  # the rest is ``_number_of_hash``, without the cost of a call
        number = hashed & self._mask
        return number if number >= self._next_split else hashed & (2 * self._mask + 1)

    def _numbers(self, ids: Sequence[bytes]) -> list[int]:
        """Like ``_number``, for many ids."""
        mask = self._mask
        wide_mask = 2 * mask + 1
        next_split = self._next_split
        return [hashed & (mask if hashed & mask >= next_split else wide_mask) for hashed in map(crc32, ids)]

    def _number_of_hash(self, hashed: int) -> int:
        number = hashed & self._mask
        return number if number >= self._next_split else hashed & (2 * self._mask + 1)

    def _grow(self) -> None:
        bit = self._mask + 1
        halves: tuple[list[bytes], list[bytes]] = [], []
        for record in _split(self.buckets[self._next_split], self._size):
            halves[bool(crc32(record[self._head_bytes :]) & bit)].append(record)
        self.buckets[self._next_split] = b"".join(halves[0])
        self.buckets.append(b"".join(halves[1]))
        self.readdress()

    def _shrink(self) -> None:
        last = self.buckets.pop()
        self.readdress()
        self.buckets[self._next_split] = b"".join(sorted(_split(self.buckets[self._next_split] + last, self._size)))

    def readdress(self) -> None:
        power = 1 << len(self.buckets).bit_length() - 1
        self._mask, self._next_split = power - 1, len(self.buckets) - power


def find_field(bucket: bytes, value: bytes, field_at: int, size: int, start: int = 0) -> int:
    """Return the position of the first record from ``start`` on that has ``value`` at ``field_at``, or -1."""
    at = bucket.find(value, start + field_at)
    while at >= 0 and at % size != field_at:  # the same bytes may occur in other fields
        at = bucket.find(value, at + 1)
    return at - field_at if at >= 0 else -1


def _inserted(bucket: bytes, records: bytes, size: int) -> bytes:
    """Return a bucket with consecutive records that sort before its last one."""
    low = 0
    high = len(bucket) // size - 1
    while low < high:
        middle = (low + high) >> 1
        if bucket[middle * size : middle * size + size] < records:
            low = middle + 1
        else:
            high = middle
    return b"".join((bucket[: low * size], records, bucket[low * size :]))


def _split(bucket: bytes, size: int) -> list[bytes]:
    return [bucket[at : at + size] for at in range(0, len(bucket), size)]
