"""Fuzz targets for what a mirror reads from its source."""

from contextlib import suppress

from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.records import encode_batch, restamped
from corgi.broker.kafka.codec import Body, write_body
from corgi.core.state.mirroring.mirrored import place_batches
from corgi.mirror.batches import UncopyableError, prepare
from corgi.mirror.kafka import messages as m

APIS = list(m.APIS.values())


def fetched() -> list[bytes]:
    batch = encode_batch([(b"key", b"value", (), 1)])
    kinds = [batch, bytes(restamped(batch, 7, 0, 0, transactional=True)), bytes(restamped(batch, 8, 0, 0))]
    return [b"".join(patched_prefix(3 * i, len(one), 1) + one[PREFIX_BYTES:] for i, one in enumerate(kinds))]


def copy(records: bytes) -> None:
    """Whatever the mirror prepares, the broker must accept."""
    with suppress(UncopyableError):
        for run in prepare(records, [(7, 0)], 0, 0).runs:
            assert place_batches(run.data, 0, len(run.data), run.after)


def responses() -> list[bytes]:
    """Return responses, each after the index of its API and its version."""
    partition = m.FetchedPartition(0, 0, 9, 9, 0, (m.Aborted(7, 0),), records=fetched()[0])
    topic = m.TopicMetadata(0, "t", partitions=(m.PartitionMetadata(0, 0, 1, 0, (1,), (1,), ()),))
    bodies: list[Body] = [
        m.FetchResponse(0, 0, 0, (m.FetchedTopic("t", partitions=(partition,)),)),
        m.MetadataResponse(0, (m.Broker(1, "host", 9092, None),), "cluster", 1, (topic,)),
    ]
    found = []
    for body in bodies:
        index, api = next((i, api) for i, api in enumerate(APIS) if api.response is type(body))
        for version in (api.lowest, api.highest):
            flexible = version >= api.flexible
            out = bytearray([index, version - api.lowest]) + bytes(flexible)
            write_body(body, version, out, flexible=flexible)
            found.append(bytes(out))
    return found


def read_response(data: bytes) -> None:
    if len(data) >= 2:
        api = APIS[data[0] % len(APIS)]
        m.decode_response(api, api.lowest + data[1] % (api.highest - api.lowest + 1), memoryview(data)[2:])
