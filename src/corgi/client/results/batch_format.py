"""The job that stands for a batch in ``TOPIC.batches``, its result, and the headers of its callback.

A batch stores no list of IDs. Its jobs have consecutive offsets in each partition, and tokens derived from one secret.
"""

import struct
import zlib
from collections.abc import Iterator
from itertools import chain, starmap

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import BATCH_JOBS_MAX, State, holds_batches, member_token, source_of
from corgi.base.limits import KIB
from corgi.base.records import Header
from corgi.base.support.offset_ranges import ranges_of
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import JobAddress
from corgi.wire.outcome_messages import JobQuery
from corgi.wire.ranges import I64

CALLBACK_BYTES_MAX = 256 * KIB
FAILURES_BYTES_MAX = 16 * KIB

ID = "corgi-batch"
FAILED = "corgi-batch-failed"  # the number of jobs that have not succeeded
FAILURES = "corgi-batch-failures"  # their positions, as in "3,7-9"; it ends with "..." if it is incomplete

# A job's state is stored as its position here. Only append to this.
STATES: tuple[State, ...] = (
    "ready", "succeeded", "dead", "cancelled", "purged", "expired", "skipped", "filtered", "no_result", "deleted",
    "result_expired",
)  # fmt: skip
UNFINISHED, SUCCEEDED = 0, 1


class Members(msgspec.Struct, frozen=True, array_like=True):
    """The jobs of a batch.

    Attributes:
        partitions: The partition of each job as two bytes, compressed.
        spans: The partition, first offset and length of each record batch, in the order of each partition's jobs.
    """

    topic: str
    secret: bytes
    partitions: bytes
    spans: tuple[tuple[int, int, int], ...]

    def ids(self) -> list[str]:
        """Return the IDs of the jobs, in the order of the items."""
        places = enumerate(self.places())
        return [JobAddress(self.topic, partition, self.query(at, offset)).id for at, (partition, offset) in places]

    def query(self, position: int, offset: int) -> JobQuery:
        return JobQuery(member_token(self.secret, position), offset, expires_ms=0)

    def places(self) -> Iterator[tuple[int, int]]:
        """Yield the partition and offset of each job. Raises "codec" if the fields contradict each other."""
        ranges: dict[int, list[tuple[int, int]]] = {}
        for partition, first, count in self.spans:
            ranges.setdefault(partition, []).append((first, first + count))
        offsets = {partition: chain.from_iterable(starmap(range, spans)) for partition, spans in ranges.items()}
        packed = decompress(self.partitions, 2 * BATCH_JOBS_MAX)
        for position, partition in enumerate(struct.unpack_from(f">{len(packed) // 2}H", packed)):
            offset = next(offsets[partition], -1) if partition in offsets else -1
            if not 0 <= offset < I64:
                raise CorgiError("codec", f"the batch has no offset for its job {position}")
            yield partition, offset


class Callback(msgspec.Struct, frozen=True, array_like=True):
    """The message to publish when all jobs have ended. ``partition`` is -1 unless the caller has chosen one."""

    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]


class BatchJob(msgspec.Struct, frozen=True, array_like=True):
    """The value of a batch's job."""

    members: Members
    callback: Callback | None


class BatchOutcome(msgspec.Struct, frozen=True, array_like=True):
    """The stored result of a batch. ``states`` has one byte for each job, compressed."""

    members: Members
    states: bytes


class BatchResult(msgspec.Struct, frozen=True):
    """The result of a batch.

    Attributes:
        jobs: The ID of each job, in the order of the items.
        failed: The state of each job that has not succeeded, by its position in `jobs`.
    """

    jobs: list[str]
    failed: dict[int, State]


JOBS = msgspec.msgpack.Decoder(BatchJob)
_OUTCOMES = msgspec.msgpack.Decoder(BatchOutcome)


def pack_partitions(partitions: list[int]) -> bytes:
    return zlib.compress(struct.pack(f">{len(partitions)}H", *partitions))


def decompress(data: bytes, bytes_max: int) -> bytes:
    """Return at most ``bytes_max`` bytes. Raises "codec"."""
    try:
        return zlib.decompressobj().decompress(data, bytes_max)
    except zlib.error as error:
        raise CorgiError("codec", f"the batch is malformed: {error}") from error


def decode[T](data: bytes, decoder: msgspec.msgpack.Decoder[T]) -> T:
    """Decode one of this module's structs. Raises "codec"."""
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorgiError("codec", f"the batch is malformed: {error}") from error


def states_in(result: bytes) -> bytes:
    """Return the state of each job in a batch's stored result. Raises "codec"."""
    return decompress(decode(result, _OUTCOMES).states, BATCH_JOBS_MAX)


def check_callback_topic(route: TopicRoute) -> None:
    """Refuse the topics of results and of batches, which hold only Corgi's own records."""
    if source_of(route.name, route.info.config) or holds_batches(route.name, route.info.settings.results_group):
        raise CorgiError("invalid-argument", f"{route.name!r} holds results or batches, and cannot take a callback")


def decode_result(data: bytes) -> BatchResult:
    outcome = decode(data, _OUTCOMES)
    states = decompress(outcome.states, BATCH_JOBS_MAX)
    failed = {at: STATES[min(state, len(STATES) - 1)] for at, state in enumerate(states) if state != SUCCEEDED}
    return BatchResult(outcome.members.ids(), failed)


def callback_headers(batch_id: str, states: bytes) -> list[Header]:
    """Return the headers that tell a callback which jobs have failed."""
    failed = [position for position, state in enumerate(states) if state != SUCCEEDED]
    listed = ",".join([str(first) if end == first + 1 else f"{first}-{end - 1}" for first, end in ranges_of(failed)])
    if len(listed) > FAILURES_BYTES_MAX:
        listed = listed[: listed.rindex(",", 0, FAILURES_BYTES_MAX)] + ",..."
    return [(ID, batch_id.encode()), (FAILED, b"%d" % len(failed)), (FAILURES, listed.encode())]
