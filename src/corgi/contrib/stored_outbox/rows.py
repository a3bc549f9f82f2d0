"""The rows of a stored outbox.

Besides the fields of ``Row`` and ``Mark``, the table has these columns:

- ``slot``: the hash of the key, or a random number. With it, queries can select a lane's rows. It is always
  murmur2, because a row is written without asking the cluster for the topic's partitioner.
- ``after_id``: a row that must be sent first, in any topic. A submitted job has ``IDENTITY_ID``. That row is never
  deleted, so a relay of release 0.8.0, which cannot record the job's position, never sends the job.
- ``headers``: a list or, for a row that is sent as a request (``requests``), a map. A relay of a release before 0.11.0
  cannot decode that, so it never publishes the row as a plain message.
- ``error``: the last refusal.
- ``held_slot``: a copy of ``slot`` while a refused row holds back its key. It has an index.
- ``journal_offset``: with ``origin``, a producer's ``Position``. It is stored in a row with a negative ``id``, whose
  ``token`` is 1 from an operator's confirmation until the position moves.

The lowest IDs belong to ``job.transaction`` (``client/flows/replay/checkpoint_rows``).
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from secrets import randbits, token_hex
from typing import Any, Final, NamedTuple, Unpack

import msgspec

from corgi import CorgiError
from corgi._internal import (
    Headers,
    OutboxJobOptions,
    OutboxValue,
    TopicRoute,
    as_bytes,
    between,
    due_time,
    job_headers,
    named,
    topic_name,
    unlocated,
    with_current_trace,
)
from corgi.base.jobs import job_results
from corgi.base.limits import PARTITIONS_MAX
from corgi.base.records import Header
from corgi.base.topics import partitioners
from corgi.base.topics.murmur2 import murmur2

TABLE: Final = "corgi_stored_outbox"
IDENTITY_ID = -1  # the row whose origin is the random part of the table's identity
MESSAGE_BYTES_MAX = 8_000_000  # key, value and headers; it fits a prepared batch
_SMALL_MAP = 0x8  # the first four bits of a map in MessagePack
MESSAGE_FAULTS = frozenset(("invalid-argument", "invalid-record", "record-too-large", "unknown-partition"))


class JobRequest(msgspec.Struct, frozen=True, tag="job"):
    """A named job. A delayed one without a name has its token as one. ``delay_ms`` counts from its ``created_ms``."""

    name: str
    headers: list[Header]
    delay_ms: int
    due_ms: int


class ValueRequest(msgspec.Struct, frozen=True, tag="value"):
    """The fields of an ``OutboxValue`` that have no column."""

    job_id: str
    name: str
    supplement: bytes
    dedup_id: str


_decode_headers = msgspec.msgpack.Decoder(list[Header]).decode
_decode_request = msgspec.msgpack.Decoder(JobRequest | ValueRequest).decode


@dataclass(frozen=True)
class OutboxStatus:
    """The backlog of a stored outbox.

    Attributes:
        unsent: The number of committed rows, including the refused ones.
        oldest_age_s: The time since the oldest of them was published, or 0.
        refused: The number of rows that the cluster has refused.
        errors: The errors of the first 20 of those, by the row's `id`.
    """

    unsent: int
    oldest_age_s: float
    refused: int
    errors: dict[int, str]


class Row(NamedTuple):
    """An unsent message. Its ``token`` is random, because a database that has lost commits can reuse an ``id``."""

    id: int
    token: int
    message_key: bytes | None
    message_value: bytes | None
    headers: bytes | None
    created_ms: int
    partition_number: int | None
    slot: int

    @property
    def is_request(self) -> bool:
        return bool(self.headers and self.headers[0] >> 4 == _SMALL_MAP)

    def header_list(self) -> list[Header]:
        return _decode_headers(self.headers) if self.headers else []

    def request(self) -> JobRequest | ValueRequest:
        request: JobRequest | ValueRequest = _decode_request(self.headers or b"")
        return request


class Mark(NamedTuple):
    """The prepared batch of a run. ``origin`` is the history of its cluster."""

    run_id: str
    origin: str
    run_topic: int
    run_partition: int


class Claim(NamedTuple):
    """A run's batch, and the IDs and tokens of its rows."""

    mark: Mark
    ids: Sequence[int]
    tokens: Sequence[int]


class Position(NamedTuple):
    """An offset in the journal with this identity. A table's position is that of the next entry to apply."""

    journal: str = ""
    offset: int = 0


class ClaimPage(NamedTuple):
    """The valid claims that take a table from one position to another. ``has_gap``: some entries were deleted."""

    start: Position
    end: Position
    claims: Sequence[Claim]
    has_gap: bool = False


class Lane(NamedTuple):
    """The rows whose slot or partition has one remainder, given the topic's number of partitions."""

    topic: str
    partitions: int
    partition: int


def columns_for(
    producer: str,
    topic: str,
    value: bytes | str | None,
    /,
    *,
    key: bytes | str | None = None,
    headers: Headers | None = None,
    partition: int | None = None,
    priority: int | None = None,
    **unknown: object,
) -> dict[str, Any]:
    """Return the columns of a new row. Raises CorgiError for a message that no topic could accept."""
    if unknown:
        raise CorgiError("invalid-argument", f"the publish of an outbox has no option {', '.join(sorted(unknown))}")
    return _columns(producer, topic, value, key, partition, job_headers(headers, priority, None))


def job_columns_for(
    producer: str, topic: str, value: bytes | str | None, /, **options: Unpack[OutboxJobOptions]
) -> tuple[str, dict[str, Any]]:
    """Return the ID of a new job, and the columns of its row. Raises CorgiError like ``columns_for``."""
    if unknown := sorted(options.keys() - OutboxJobOptions.__optional_keys__):
        raise CorgiError("invalid-argument", f"the submit of an outbox has no option {', '.join(unknown)}")
    token = token_hex(job_results.TOKEN_CHARACTERS // 2).encode()
    headers = job_headers(options.get("headers"), options.get("priority"), options.get("expires"))
    headers.append((job_results.TOKEN, token))
    columns = _columns(producer, topic, value, options.get("key"), options.get("partition"), headers)
    name, due = options.get("name"), due_time(options.get("delay"), options.get("deliver_at"))
    if name is None and due == (0, -1):
        return unlocated(columns["topic"], token).id, columns | {"after_id": IDENTITY_ID}
    name = token.decode() if name is None else name
    job_id = named(columns["topic"], name).id
    if columns["message_key"] is None:  # so that the first row with a name gets it
        columns["slot"] = _slot(job_id.encode())
    request = JobRequest(name, _decode_headers(columns["headers"]), *due)
    return job_id, columns | {"headers": msgspec.msgpack.encode(request)}


def value_columns_for(producer: str, value: OutboxValue) -> dict[str, Any]:
    """Return the columns of a value's row. If it is refused, it holds back only the values for the same wait."""
    request = ValueRequest(value.job_id, value.name, value.supplement, value.dedup_id)
    columns = _columns(producer, value.topic, value.data, _key_of(request), None, [])
    return columns | {"headers": msgspec.msgpack.encode(request), "slot": _slot(value.job_id.encode())}


def redirected(row: Row, request: ValueRequest, job_id: str) -> Row:
    """Return a value's row with another ID of its job."""
    request = msgspec.structs.replace(request, job_id=job_id)
    return row._replace(message_key=_key_of(request), headers=msgspec.msgpack.encode(request))


def _key_of(request: ValueRequest) -> bytes:
    return f"{request.job_id}\n{request.name}".encode()


def _slot(key: bytes) -> int:
    return murmur2(key) & 0x7FFF_FFFF


def job_tokens(rows: Sequence[Row]) -> list[bytes]:
    """Return the tokens of the submitted jobs among these rows."""
    return [token for row in rows if row.headers and (token := job_results.token_of(row.header_list()))]


def _columns(
    producer: str,
    topic: str,
    value: bytes | str | None,
    key: bytes | str | None,
    partition: int | None,
    headers: list[Header],
) -> dict[str, Any]:
    raw_key, raw_value = as_bytes(key, "key"), as_bytes(value, "value")
    token = randbits(62)
    columns: dict[str, Any] = {
        "producer": producer,
        "topic": topic_name(topic),
        "message_key": raw_key,
        "message_value": raw_value,
        "created_ms": int(time.time() * 1000),
        "token": token,
        "slot": token & 0x7FFF_FFFF if raw_key is None else _slot(raw_key),
    }
    if partition is not None:
        columns["partition_number"] = between(partition, "partition", 0, PARTITIONS_MAX)
    if fields := with_current_trace(headers):
        columns["headers"] = msgspec.msgpack.encode(fields)
    size = len(raw_key or b"") + len(raw_value or b"") + len(columns.get("headers", b""))
    if size > MESSAGE_BYTES_MAX:
        text = f"a message in a stored outbox has at most {MESSAGE_BYTES_MAX} bytes, not {size}"
        raise CorgiError("record-too-large", text, hint="store the data elsewhere, and publish a reference")
    return columns


def first_partition(rows: list[Row], route: TopicRoute, lane: Lane) -> tuple[int, list[Row]]:
    """Return the partition of a lane's first row, and the rows that go there, which keeps the order of each key.

    A lane is one partition only with the default partitioner. Otherwise its keys belong to all partitions.
    """
    if route.settings.partitioner == partitioners.DEFAULT:
        return lane.partition, rows

    def partition_of(row: Row) -> int:
        if row.message_key is None or row.partition_number is not None:
            return lane.partition
        return route.keyed[row.message_key]

    first = partition_of(rows[0])
    return first, [row for row in rows if partition_of(row) == first]
