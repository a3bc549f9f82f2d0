"""The search for tombstones that a source has removed before they were copied.

A source keeps a tombstone for delete.retention.ms. A copy that was behind for longer may have missed one, and would
then keep a deleted key forever. It has missed one exactly if it has a value for a key, and the source has neither that
record nor a later one of the key. So both partitions are read once more before the copy becomes complete.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from hashlib import blake2b
from math import inf
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB, MIB
from corgi.base.records import Record, decode_batch
from corgi.client.consume.replay import replay_pieces
from corgi.client.topics.api import Topics
from corgi.client.transport.shell import Shell
from corgi.core.state.mirroring.mirrored import place_batches
from corgi.mirror.batches import Run, UncopyableError, prepare
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.partition import REPORT_S, Partition
from corgi.mirror.source import Bounds, Position, Source
from corgi.mirror.target import Target, Write

KEYS_MAX = 1_000_000  # in memory, at about 120 bytes each; more keys take several passes
FETCH_BYTES_MAX = 1 * MIB
FETCH_BYTES_MIN = 16 * KIB
CHECKING = "the copy was behind for longer than delete.retention.ms, and is being checked for missed tombstones"
MISSED = (
    "the copy was behind for longer than delete.retention.ms and has missed a tombstone: the source has deleted the "
    "key of offset {}"
)
_DIGEST_BYTES = 16

Writer = Callable[[list[tuple[Partition, Write]]], Awaitable[None]]


class Comparison(NamedTuple):
    """``deleted`` is the offset of a value in the copy whose key the source has deleted, or -1."""

    deleted: int
    bounds: Bounds  # of the source, at the end of the comparison


class TombstoneChecks:
    """Checks the held partitions one at a time, and then releases or stops them."""

    def __init__(self, source: Source, target: Target, write: Writer, pace: Pace) -> None:
        self._source = source
        self._target = target
        self._write = write
        self._pace = pace

    async def run(self, partitions: Callable[[], Iterable[Partition]]) -> None:
        """Check until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(self._pace.retry_s)
                for one in [one for one in partitions() if one.unchecked is not None]:
                    check = tasks.create_task(self._check(one))
                    while not (await asyncio.wait([check], timeout=REPORT_S))[0]:
                        await self._report([one for one in partitions() if one.unchecked is not None], CHECKING)

    async def _check(self, one: Partition) -> None:
        unchecked, at = one.unchecked, one.position
        if unchecked is None:
            return
        try:
            copies = await self._target.describe([(one.target, one.number)])
            stored = next((info.end for info in copies.values()), -1)
            if stored != one.end:  # an earlier write is pending, or another mirror has continued
                one.forget()
                return
            found = await compare_keys(self._source, self._target._shell, at, unchecked.runs, self._pace)
        except CorgiError as error:
            await self._report([one], f"the check for missed tombstones failed: {error.message}")
            await asyncio.sleep(self._pace.topics_s)
            return
        if one.unchecked is unchecked:
            missed = found.deleted >= 0
            writes = one.stop(MISSED.format(found.deleted)) if missed else one.release(found.bounds, monotonic())
            one.retry_at = inf  # the copier's next write must not overtake these
            await self._write([(one, write) for write in writes])
            one.retry_at = 0.0

    async def _report(self, partitions: Sequence[Partition], problem: str) -> None:
        await self._write([(one, write) for one in partitions for write in one.report(problem, monotonic())])


async def compare_keys(source: Source, shell: Shell, at: Position, tail: Sequence[Run], pace: Pace) -> Comparison:
    """Compare the source partition ``at`` with its copy, followed by the unwritten ``tail``. Raises CorgiError."""
    shares = [range(256**_DIGEST_BYTES)]
    while True:
        share = shares.pop()
        values = await _values_in_copy(shell, at, tail, share)
        if values is None:
            middle = (share.start + share.stop) // 2
            shares += [range(share.start, middle), range(middle, share.stop)]
            continue
        bounds = await _remove_present(source, at, values, pace)
        deleted = next((offset for offset in values.values() if offset >= bounds.start), -1)
        if deleted >= 0 or not shares:
            return Comparison(deleted, bounds)


async def _values_in_copy(shell: Shell, at: Position, tail: Sequence[Run], share: range) -> dict[int, int] | None:
    """Return the offset of the value of each key whose digest is in ``share``, or None if there are too many."""
    values: dict[int, int] = {}

    def add(offset: int, key: bytes | None, *, deletes: bool) -> None:
        if key is not None and (digest := _digest(key)) in share:
            if deletes:
                values.pop(digest, None)
            else:
                values[digest] = offset

    stored = replay_pieces(shell, Topics(shell), at.topic.name, "earliest", "latest", [at.partition], committed=True)
    async with aclosing(stored) as pieces:
        async for piece in pieces:
            for message in piece:
                add(message.offset, message.key, deletes=message.value is None)
            if len(values) > KEYS_MAX:
                return None
    for record in _records(tail):
        add(record.offset, record.key, deletes=record.value is None)
    return values


async def _remove_present(source: Source, at: Position, values: dict[int, int], pace: Pace) -> Bounds:
    """Remove the keys that the source has at the same or a later offset, and return its latest bounds."""
    bounds = (await source.bounds([at]))[at.place]
    first = at._replace(offset=bounds.start, epoch=-1)
    async for latest, runs in _read(source, first, pace):
        bounds = latest
        for record in _records(runs):
            if record.key is not None and values.get(digest := _digest(record.key), -1) <= record.offset:
                values.pop(digest, None)
    return bounds


async def _read(source: Source, at: Position, pace: Pace) -> AsyncIterator[tuple[Bounds, list[Run]]]:
    """Read up to the end as of the last fetch, since compaction can replace a record with a later one meanwhile."""
    size = max(FETCH_BYTES_MIN, min(FETCH_BYTES_MAX, pace.bytes_per_s // 4 or FETCH_BYTES_MAX))
    while True:
        fetched = (await source.fetch(at.topic.leaders[at.partition].lane, [at], size, 0)).get(at.place)
        if fetched and fetched.out_of_range and (start := (await source.bounds([at]))[at.place].start) > at.offset:
            at = at._replace(offset=start)
            continue
        if fetched is None or fetched.problem:
            raise CorgiError("mirror-source-failed", fetched.problem if fetched else "the source does not answer")
        try:
            runs = prepare(fetched.records, fetched.aborted, 0, -1, fetched.onward).runs
        except UncopyableError as error:
            raise CorgiError("corrupt-batch", str(error)) from None
        yield fetched.bounds, runs
        at = at._replace(offset=runs[-1].end) if runs else at
        if at.offset >= fetched.bounds.stable:
            return
        wait_s = len(fetched.records) / pace.bytes_per_s if pace.bytes_per_s else 0
        await asyncio.sleep(wait_s if runs else pace.retry_s)


def _records(runs: Iterable[Run]) -> Iterator[Record]:
    for run in runs:
        for _, at, size, _, _ in place_batches(run.data, 0, len(run.data), run.after) or ():
            yield from decode_batch(bytes(run.data[at : at + size]))


def _digest(key: bytes) -> int:
    return int.from_bytes(blake2b(key, digest_size=_DIGEST_BYTES).digest())
