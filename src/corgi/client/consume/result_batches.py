"""The results of handlers, and their packing into batches that their topics accept."""

from collections.abc import Iterable
from typing import NamedTuple

from corgi.base.ids import TopicId
from corgi.base.records import RecordFields, encode_batch
from corgi.client.core.routing import TopicRoute
from corgi.client.publish.transactions import Part, PartitionKey

RECORD_OVERHEAD = 64  # upper bound for the framing of a record, and for a batch header


class Result(NamedTuple):
    """A record to store atomically with the acknowledgement of the message that caused it."""

    topic: TopicId
    partition: int
    fields: RecordFields
    group: int
    batch_bytes_max: int


def result_in(route: TopicRoute, partition: int, fields: RecordFields) -> Result:
    return Result(route.topic, partition, fields, int(route.groups[partition]), route.batch_bytes_max)


class ResultBatches:
    """Results packed into batches: one open batch per partition, and the full ones."""

    def __init__(self) -> None:
        self.bytes = 0
        self._filling: dict[PartitionKey, tuple[Result, list[RecordFields], int]] = {}
        self._full: list[tuple[Result, list[RecordFields]]] = []

    @property
    def count(self) -> int:
        return len(self._filling) + len(self._full)

    def add(self, result: Result) -> None:
        place = (result.topic, result.partition)
        size = size_of(result.fields)
        first, records, filled = self._filling.pop(place, (result, [], RECORD_OVERHEAD))
        if records and filled + size > result.batch_bytes_max:
            self._full.append((first, records))
            records, filled = [], RECORD_OVERHEAD
        records.append(result.fields)
        self._filling[place] = (first, records, filled + size)
        self.bytes += size

    def parts(self) -> tuple[Part, ...]:
        batches = [*self._full, *[(first, records) for first, records, _ in self._filling.values()]]
        return tuple([_part(first, records) for first, records in batches])


def pack(results: Iterable[Result]) -> tuple[Part, ...]:
    """Return the batches for the results of one message."""
    batches = ResultBatches()
    for result in results:
        batches.add(result)
    return batches.parts()


def _part(first: Result, records: list[RecordFields]) -> Part:
    return Part(TopicId(first.topic), first.partition, first.group, len(records), encode_batch(records))


def size_of(fields: RecordFields) -> int:
    """Return an upper bound of a record's encoded size."""
    key, value, headers, _ = fields
    return (
        len(key or b"") + len(value or b"") + RECORD_OVERHEAD + sum(len(h[0]) + len(h[1] or b"") + 10 for h in headers)
    )
