"""Validation of a produced batch against the rules of its topic."""

from __future__ import annotations

from corgi.base.batch import ATTRIBUTE_TRANSACTIONAL, parse_header
from corgi.base.errors import CorgiError
from corgi.base.murmur2 import KeyedPartitions
from corgi.base.records import iter_batch, read_batch
from corgi.broker.service.delay_headers import check_undelayed
from corgi.broker.service.router import PartitionRoute


def check_writable(route: PartitionRoute, batch: memoryview, *, placed: bool = False, later: bool = False) -> None:
    """Whether the partition takes a batch that is sound in itself; ``later``: the caller sees to what is to be
    published later. Raises CorgiError "record-too-large", or "invalid-record" when the topic is compacted by key and a
    record has none."""
    if len(batch) > route.bytes_max:
        raise CorgiError("record-too-large", f"a batch of {len(batch)} bytes, the topic takes {route.bytes_max}")
    if route.keyed:
        for record in iter_batch(batch, checked=True):
            if record.key is None:
                raise CorgiError("invalid-record", "the topic is compacted by key, and a record has none")
    if route.queues is not None:
        _check_queues(route, route.queues, batch, placed=placed)
    if route.delays is not None and not later:
        check_undelayed(batch, parse_header(batch), route.delays())


def _check_queues(route: PartitionRoute, queues: KeyedPartitions, batch: memoryview, *, placed: bool) -> None:
    """Each record has to lie in the partition in which its queue is looked for; ``placed``: its producer has seen to
    that."""
    if parse_header(batch).attributes & ATTRIBUTE_TRANSACTIONAL:
        raise CorgiError("invalid-record", "a topic with queues takes no transactions over several Paxos groups")
    for record in read_batch(batch, checked=True):
        if record.key is None:
            raise CorgiError("invalid-record", "the topic has queues, and a record has no key to name its queue")
        if not placed and queues[record.key] != route.partition:
            raise CorgiError(
                "invalid-record",
                f"the queue of the key {record.key[:40]!r} is in partition {queues[record.key]}, not {route.partition}:"
                " have the client choose it by murmur2 (librdkafka: partitioner=murmur2_random)",
            )
