"""Fetch and ListOffsets on logs with compaction, trims and transactions, compared with naive models."""

from datetime import timedelta
from random import Random
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from kafka_world import KafkaClient, KafkaNode, decoded, encoded, fields_of, nested, request

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, ATTRIBUTE_TRANSACTIONAL, LENGTH_OVERHEAD, parse_header
from corgi.base.records import decode_batch
from corgi.wire import messages as m
from transacted_partition import Partition

pytestmark = pytest.mark.long


FETCH, LIST_OFFSETS = 1, 2
MAX_TIMESTAMP = -3
ABORT = b"\0\0\0\0"  # the key of an abort marker


def look_up(client: KafkaClient, timestamp: int, isolation: int) -> tuple[int, int]:
    cls = request(LIST_OFFSETS, 7)
    kind = nested(cls, "topics")
    place = fields_of(nested(kind, "partitions"), partition_index=0, current_leader_epoch=-1, timestamp=timestamp)
    asked = fields_of(cls, replica_id=-1, isolation_level=isolation, topics=(kind(name="t", partitions=(place,)),))
    found = answer(client, LIST_OFFSETS, 7, asked).topics[0].partitions[0]
    assert found.error_code == 0
    return found.offset, found.timestamp


def answer(client: KafkaClient, key: int, version: int, asked: Any) -> Any:
    client.send(key, version, encoded(asked))
    client.world.node.turns()
    client.world.node.wait(0.001)
    ((_, body),) = client.answers()
    return decoded(key, version, body)


class CommittedReader:
    """A read_committed consumer that filters each response as KIP-98 describes, and builds a table."""

    def __init__(self, client: KafkaClient) -> None:
        self.client = client
        self.position = 0
        self.seen: dict[int, tuple[bytes | None, bytes | None]] = {}

    def poll(self, bytes_max: int) -> None:
        cls = request(FETCH, 4)
        kind = nested(cls, "topics")
        place = nested(kind, "partitions")(partition=0, fetch_offset=self.position, partition_max_bytes=bytes_max)
        topics = (kind(topic="t", partitions=(place,)),)
        asked = fields_of(cls, replica_id=-1, max_wait=timedelta(0), min_bytes=0, isolation_level=1, topics=topics)
        part = answer(self.client, FETCH, 4, asked).responses[0].partitions[0]
        assert part.error_code == 0
        coming, aborted = list(part.aborted_transactions), set()
        rest = part.records or b""
        while rest:
            header = parse_header(rest)
            records, rest = (
                decode_batch(rest[: header.length + LENGTH_OVERHEAD]),
                rest[header.length + LENGTH_OVERHEAD :],
            )
            last = header.base_offset + header.last_offset_delta
            while coming and coming[0].first_offset <= last:
                aborted.add(coming.pop(0).producer_id)
            if header.attributes & ATTRIBUTE_CONTROL:
                aborted -= {header.producer_id} if records[0].key == ABORT else set()
            elif not (header.attributes & ATTRIBUTE_TRANSACTIONAL and header.producer_id in aborted):
                self.seen |= {one.offset: (one.key, one.value) for one in records if one.offset >= self.position}
            self.position = last + 1


def table(records: dict[int, Any]) -> dict[bytes, bytes]:
    return {key: value for key, value in dict([records[at] for at in sorted(records)]).items() if value is not None}


@given(st.integers(0, 2**32))
@example(34692)  # two equal requests in a row, so that the second is answered from the session unless appends wake it
def test_read_committed_consumers_get_the_committed_table(seed: int) -> None:
    random, world = Random(seed), KafkaNode()
    part = Partition(world.node)
    slow = CommittedReader(world.client())  # stays in the middle of the log while it is compacted
    for step in range(40):
        part.act(random)
        if random.random() < 0.2:
            before = slow.position
            slow.poll(1)
            stored = {one.offset for one in part.stored() if before <= one.offset < slow.position}
            assert {at for at in slow.seen if at >= before} == stored & part.committed.keys()
        if step % 8 == 7:
            fresh = CommittedReader(slow.client)
            fresh.poll(1 << 20)
            assert fresh.position == part.stable
            assert fresh.seen.items() <= part.committed.items()
            assert table(fresh.seen) == table({at: one for at, one in part.committed.items() if at < part.stable})


@given(st.integers(0, 2**32))
def test_lookups_by_time_agree_with_a_scan(seed: int) -> None:
    random, world = Random(seed), KafkaNode()
    part, client, native = Partition(world.node), world.client(), world.node.client()
    for step in range(24):
        part.act(random)
        if random.random() < 0.1:
            part.trim(random.randrange(part.log.end + 1))
        if step % 6 != 5:
            continue
        stored = part.stored()
        for timestamp in (MAX_TIMESTAMP, random.randrange(42)):
            least = max([one.timestamp for one in stored], default=0) if timestamp == MAX_TIMESTAMP else timestamp
            first = next(((one.offset, one.timestamp) for one in stored if one.timestamp >= least), (-1, -1))
            assert look_up(client, timestamp, 0) == first
            assert look_up(client, timestamp, 1) == (first if first[0] < part.stable else (-1, -1))
        (found,) = native.call(m.ListOffsets(((part.topic, 0, timestamp),))).partitions
        assert found[1:] == (first if first[0] >= 0 else (part.log.end, -1))
