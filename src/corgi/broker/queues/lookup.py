"""Reading records by offset, one batch per step, from memory or from disk."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from corgi.base.batch import parse_header
from corgi.base.command import Buffer
from corgi.base.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.records import iter_batch
from corgi.broker.service.steps import Steps
from corgi.delivery.ports import ReadValue
from corgi.state.index import Entry, PartitionLog

Found = dict[Offset, DecodedRecord]


class _Wanted(NamedTuple):
    """The offsets to read from one batch."""

    entry: Entry
    offsets: set[Offset]


class Lookup:
    """See the module."""

    def __init__(self, steps: Steps, read: ReadValue) -> None:
        self._steps = steps
        self._read = read

    def find(self, group: GroupId, log: PartitionLog, offsets: Iterable[Offset], then: Callable[[Found], None]) -> None:
        """Call ``then`` with the records that are stored and readable."""
        batches: dict[Offset, _Wanted] = {}
        for offset in offsets:
            i = log.find(offset)
            if i < log.count and offset >= log.start:
                entry = log.entry(i)
                batches.setdefault(entry.base_offset, _Wanted(entry, set())).offsets.add(offset)
        self._steps.run(self._go(group, list(batches.values()), {}, then))

    def _go(self, group: GroupId, left: list[_Wanted], found: Found, then: Callable[[Found], None]) -> Iterator[None]:
        while left:
            wanted = left.pop()

            def arrived(value: Buffer | CorgiError, wanted: _Wanted = wanted) -> None:
                found.update(_records(wanted, value))
                self._steps.run(self._go(group, left, found, then))

            value = self._read(group, wanted.entry.slot, arrived)
            if value is None:
                return
            found.update(_records(wanted, value))
            yield
        then(found)


def _records(wanted: _Wanted, value: Buffer | CorgiError) -> Found:
    if isinstance(value, CorgiError):
        return {}
    entry = wanted.entry
    batch = memoryview(value)[entry.at : entry.at + entry.length]
    shift = entry.base_offset - parse_header(batch).base_offset
    records = ((Offset(record.offset + shift), record) for record in iter_batch(batch, checked=True))
    return {offset: record for offset, record in records if offset in wanted.offsets}
