"""Produce (0), versions 3 to 12. It is advertised from 0, or old librdkafka would assume there is no compression.

The messages are decoded and encoded without the generic codec, and few batches are encoded again. Both acks=1 and
acks=all wait for the quorum. With acks=0 there is no response, and an error closes the connection. Any replica accepts
a write and forwards it to the leader, so stale metadata never fails one. Each partition has its own result.

Batches that Kafka refuses are refused here too: not exactly one batch per partition, old formats, control batches,
inconsistent counts, and LogAppendTime. If the client must use another node, version 10 adds a leader hint (KIP-951).
In version 12, a transactional batch adds its partition to the transaction (KIP-890).
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from corgi.base.auth.access import Kind, Operation
from corgi.base.batches.batch import (
    ATTRIBUTE_CODEC,
    ATTRIBUTE_CONTROL,
    ATTRIBUTE_LOG_APPEND_TIME,
    ATTRIBUTE_TRANSACTIONAL,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    parse_header,
)
from corgi.base.batches.compression import CODECS
from corgi.base.cluster.command import Buffer
from corgi.base.errors import DISK_FULL, INVALID_RECORD, OUT_OF_ORDER_SEQUENCE, TRANSACTION_FENCED, CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.jobs.job_headers import are_valid
from corgi.base.ports import Message
from corgi.base.records import read_batch
from corgi.base.support.tuples import new
from corgi.base.topics.part_names import is_batches_name
from corgi.broker.access.appends import admitted
from corgi.broker.kafka import joins
from corgi.broker.kafka.api import Api, Call, Renewal, error_of
from corgi.broker.kafka.completed_headers import completed
from corgi.broker.kafka.context import KafkaContext
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.kafka.forwarded_jobs import as_new_jobs
from corgi.broker.kafka.hints import Hints
from corgi.broker.kafka.one_leader import may_have_one_leader
from corgi.broker.kafka.placed_keys import by_key
from corgi.broker.kafka.primitives import Reader, put_count, put_text
from corgi.broker.kafka.transactional import unless_timed_out
from corgi.broker.service.bounds import REQUEST_BATCHES_MAX
from corgi.broker.service.delay_headers import is_sound
from corgi.broker.service.futures import Future
from corgi.broker.service.validation import untimely
from corgi.broker.service.waits import failure_of
from corgi.core.state.metadata.topics import Topic
from corgi.wire.messages import Produce, ProduceReply

TIMEOUT_MS_MIN = 100  # a shorter timeout would only produce unknown outcomes
TIMEOUT_MS_MAX = 300_000
QUORUM = 2
_ZSTD = CODECS["zstd"]
_FLEXIBLE = 9
_HINTS = 10
_JOINS = 12
_TIMED_OUT = Code.INVALID_TXN_STATE  # the abortable error that KIP-890 gives to older clients
_EPOCH_ENDED = "the transaction has timed out, or a newer producer has taken its transactional ID"
_CURRENT_LEADER = 0  # the tag of a partition's leader
_ACKS = (-1, 0, 1)
_ANSWERED = (-1, 1)
_MAGIC_AT = 16
_MAX_TIMESTAMP_AT, _SIGN = 35, 0x80
_HEAD = struct.Struct(">hi")  # acks, timeout ms
_INT32 = struct.Struct(">i")
_RESULT = struct.Struct(">ihqqq")  # partition, error, base offset, log append time, log start offset
_PARTITION_BYTES_MIN = 5
_SINGLE_HEAD = struct.Struct(">BhiBB")  # transactional ID, acks, timeout ms, topics, length of the name
_SINGLE_PART = struct.Struct(">Bi")  # partitions, partition
_SINGLE_BYTES_MIN = _SINGLE_HEAD.size + _SINGLE_PART.size
_ONE = 2  # as a compact count
_NO_TAGS = bytes(2)  # of the partition and of the topic
_SINGLE_END = b"\1\0\0\0" + bytes(4) + b"\0"  # no bad records, no message, no tags; throttle time, no tags


class Part(NamedTuple):
    """The batch for one partition; None if the request has null there."""

    partition: int
    batch: memoryview | None


class Request(NamedTuple):
    transactional_id: str
    acks: int
    timeout_ms: int
    topics: list[tuple[str, list[Part]]]


def read(reader: Reader, version: int) -> Request:
    """Decode a request. The batches remain views of its buffer."""
    compact = version >= _FLEXIBLE
    if compact and (request := _read_single(reader)) is not None:
        return request
    transactional_id = reader.text(compact=compact)  # the batches name their producer
    acks, timeout_ms = _HEAD.unpack(reader.take(_HEAD.size))
    topics = []
    for _ in range(reader.count(compact=compact, bytes_each=2)):
        name = reader.text(compact=compact)
        parts = []
        for _ in range(reader.count(compact=compact, bytes_each=_PARTITION_BYTES_MIN)):
            (partition,) = _INT32.unpack(reader.take(4))
            length = reader.length(compact=compact, short_form=False)
            parts.append(Part(partition, None if length < 0 else reader.take(length)))
            if compact:
                reader.skip_tags()
        topics.append((name, parts))
        if compact:
            reader.skip_tags()
    return Request(transactional_id, acks, timeout_ms, topics)


def _read_single(reader: Reader) -> Request | None:
    """Decode the usual flexible request: no transactional ID, one short topic name, one batch and no tagged fields.

    For any other, return None and leave the reader unchanged.
    """
    view, start = reader.view, reader.at
    if reader.end - start < _SINGLE_BYTES_MIN:
        return None
    no_id, acks, timeout_ms, topics, name_length = _SINGLE_HEAD.unpack_from(view, start)
    name_end = start + _SINGLE_HEAD.size + name_length - 1
    if no_id or topics != _ONE or not 0 < name_length < 0x80 or name_end + _SINGLE_PART.size > reader.end:
        return None
    partitions, partition = _SINGLE_PART.unpack_from(view, name_end)
    if partitions != _ONE:
        return None
    reader.at = name_end + _SINGLE_PART.size
    batch_end = reader.uvarint() - 1 + reader.at
    if batch_end < reader.at or view[batch_end : batch_end + len(_NO_TAGS)] != _NO_TAGS:
        reader.at = start
        return None
    name = str(view[start + _SINGLE_HEAD.size : name_end], "utf-8", "replace")
    part = new(Part, (partition, view[reader.at : batch_end]))
    reader.at = batch_end + len(_NO_TAGS)
    return new(Request, ("", acks, timeout_ms, [(name, [part])]))


class _Result:
    """The outcome of one partition's batch."""

    __slots__ = ("bad", "error", "group", "message", "offset", "partition", "start", "time")

    def __init__(self, partition: int, group: GroupId, error: int) -> None:
        self.partition = partition
        self.group = group
        self.error = error
        self.message = ""
        self.bad: Sequence[int] = ()  # indexes of the records that made the batch fail
        self.offset = self.time = self.start = -1


class _Batch(NamedTuple):
    """A batch that passed the checks, and its result."""

    topic: TopicId
    partition: int
    data: memoryview
    result: _Result
    append_time: bool  # whether the leader sets its timestamps


class _Pending:
    """A request that is waiting for the results of its batches."""

    __slots__ = ("_call", "_fenced", "_topics", "_waiting")

    def __init__(self, call: Call[Request], topics: list[tuple[str, list[_Result]]]) -> None:
        self._call = call
        self._topics = topics
        self._waiting = 1
        self._fenced: tuple[_Batch, ...] = ()  # transactional batches whose producer may only have timed out

    def submit(self, batches: Sequence[_Batch]) -> None:
        """Submit the request's valid batches."""
        continuations = self._call.session.continuations
        if continuations.watched:
            for batch in batches:
                continuations.arrived(batch.result.group, batch.topic, batch.partition, batch.data)
        for start in range(0, len(batches), REQUEST_BATCHES_MAX):
            self._give(batches[start : start + REQUEST_BATCHES_MAX])
        self.done()

    async def join_and_submit(self, batches: Sequence[_Batch], previous: Future[None] | None) -> None:
        """Add the partitions to the transaction, then submit. ``previous`` does so for the preceding request."""
        if previous is not None:
            await failure_of(previous)
        call = self._call
        by_producer: dict[joins.Producer, list[_Batch]] = {}
        for batch in batches:
            header = parse_header(batch.data)
            if header.attributes & ATTRIBUTE_TRANSACTIONAL:
                by_producer.setdefault((header.producer_id, header.producer_epoch), []).append(batch)
        name = call.request.transactional_id
        for producer, joining in by_producer.items():
            places = [joins.Place(batch.result.group, batch.topic, batch.partition) for batch in joining]
            code = await joins.join(call.context, name, producer, places, _timeout_ms(call.request))
            for batch in joining:
                batch.result.error = code
        self.submit([batch for batch in batches if not batch.result.error])

    def _give(self, batches: Sequence[_Batch]) -> None:
        """Submit batches as one native Produce."""
        self._waiting += 1
        payload = batches[0].data if len(batches) == 1 else memoryview(b"".join([one.data for one in batches]))
        timeout_ms = _timeout_ms(self._call.request)
        named = tuple([(one.topic, one.partition, len(one.data)) for one in batches])

        def answered(reply: Message, _payload: Sequence[Buffer]) -> None:
            self.take(batches, reply)
            self.done()

        self._call.ask(Produce(QUORUM, timeout_ms, named), answered, payload)

    def take(self, batches: Sequence[_Batch], reply: Message) -> None:
        if not isinstance(reply, ProduceReply):
            failure = error_of(reply)
            for batch in batches:
                batch.result.error = code_of(failure.kind.number if failure else -1)
                batch.result.message = failure.message if failure else ""
            return
        context, continuations = self._call.context, self._call.session.continuations
        for batch, (error, offset, time_ms) in zip(batches, reply.results, strict=True):
            result = batch.result
            result.error = Code.INVALID_PRODUCER_EPOCH if error == TRANSACTION_FENCED else code_of(error)
            if error == OUT_OF_ORDER_SEQUENCE:
                result.error = continuations.refused(result.group, batch.topic, batch.partition, batch.data)
            if error == INVALID_RECORD:
                result.error, result.bad = _refused_records(context, batch, self._call.client_id)
            if result.error == Code.INVALID_PRODUCER_EPOCH and self._needs_abortable_error():
                self._fenced += (batch,)
            result.offset = offset
            if error == TRANSACTION_FENCED:
                result.message = _EPOCH_ENDED
            elif error:
                result.message = reply.message
            else:
                result.time = time_ms if batch.append_time else -1
                result.start = _start(context, batch.topic, batch.partition)
        for i in reply.full:  # retried like a timeout, but clients know that the batch was not stored
            batches[i].result.error = Code.KAFKA_STORAGE_ERROR

    def _needs_abortable_error(self) -> bool:
        """Return whether the client may take an old epoch as fatal, as librdkafka does. Those of KIP-890 abort."""
        return bool(self._call.request.transactional_id) and self._call.version < _JOINS

    async def _explain_fencing(self, batches: Sequence[_Batch]) -> None:
        """Give an abortable error to the batches of a producer that has only timed out, and respond."""
        call = self._call
        codes: dict[joins.Producer, Code] = {}
        for batch in batches:
            header = parse_header(batch.data)
            producer = (header.producer_id, header.producer_epoch)
            if producer not in codes:
                name = call.request.transactional_id
                codes[producer] = await unless_timed_out(call, name, producer, Code.INVALID_PRODUCER_EPOCH, _TIMED_OUT)
            is_known = codes[producer] in (Code.INVALID_PRODUCER_EPOCH, _TIMED_OUT)
            batch.result.error = codes[producer] if is_known else Code.NOT_ENOUGH_REPLICAS
        self.done()

    def done(self) -> None:
        self._waiting -= 1
        if self._waiting:
            return
        call = self._call
        if self._fenced:
            fenced, self._fenced = self._fenced, ()
            self._waiting = 1
            call.context.node.driver.spawn(self._explain_fencing(fenced))
            return
        if call.quiet and any(result.error for _, results in self._topics for result in results):
            call.close(
                CorgiError("closed", "a produce with acks=0 failed, which is reported by closing the connection")
            )
            return
        body = _encode(call, self._topics)
        call.answer_bytes((body,), len(body))


def _timeout_ms(request: Request) -> int:
    return min(max(request.timeout_ms, TIMEOUT_MS_MIN), TIMEOUT_MS_MAX)


def handle(call: Call[Request]) -> None:
    """Submit the valid batches, and respond once each is chosen or refused."""
    request, context, version = call.request, call.session.context, call.version
    may_join = version >= _JOINS and request.transactional_id
    is_unknown = call.session.renewal is Renewal.UNKNOWN  # not librdkafka, Java or franz-go
    is_plain = not (may_join or is_unknown or call.session.continuations.watched)
    if is_plain and len(request.topics) == 1 and len(request.topics[0][1]) == 1 and _handle_single(call):
        return
    refused = Code.NONE if request.acks in _ACKS else Code.INVALID_REQUIRED_ACKS
    caller = call.session.caller
    may_be_kafkajs = may_have_one_leader(call)
    topics: list[tuple[str, list[_Result]]] = []
    batches: list[_Batch] = []
    for name, parts in request.topics:
        results = []
        not_here = refused or call.refusal(Operation.WRITE, Kind.TOPIC, name)
        for partition, batch in parts:
            topic = context.topic_with(name, partition)
            error = not_here or (Code.UNKNOWN_TOPIC_OR_PARTITION if topic is None else _fault(batch, version))
            if not caller.unchecked and not error and topic is not None and batch is not None:
                error, batch = _authorized(call, topic, batch)
            group = GroupId(0) if topic is None else topic.group_of(partition)
            if not (error or call.quiet or may_be_kafkajs) and context.hosted_elsewhere(group):
                error = Code.NOT_LEADER_OR_FOLLOWER  # or the client would keep using this node
            if not error and request.transactional_id and _is_disk_full(context, group):
                error = code_of(DISK_FULL)
            result = _Result(partition, group, error)
            results.append(result)
            if not error and topic is not None and batch is not None:
                if topic.settings.queues:
                    batch = as_new_jobs(batch, topic)
                if is_unknown or may_be_kafkajs or batch[_MAX_TIMESTAMP_AT] & _SIGN:
                    batch = _completed(batch, topic, result, with_digest=may_be_kafkajs)
                if not result.error:
                    batches += _placed(call, topic, batch, result, results)
        topics.append((name, results))
    pending = _Pending(call, topics)
    if may_join:
        session = call.session
        session.joining = context.node.driver.start(pending.join_and_submit(batches, session.joining))
    else:
        pending.submit(batches)


def _placed(
    call: Call[Request], topic: Topic, batch: memoryview, result: _Result, results: list[_Result]
) -> list[_Batch]:
    """Return the batches to submit for one that the client sent. If it is split, ``results`` gets one for each part."""
    append_time = topic.settings.uses_append_time
    if not (call.quiet and topic.settings.queues):
        return [_Batch(topic.topic, result.partition, batch, result, append_time)]
    parts = [
        _Batch(topic.topic, partition, part, _Result(partition, topic.group_of(partition), Code.NONE), append_time)
        for partition, part in by_key(batch, topic, result.partition).items()
    ]
    results += [part.result for part in parts]
    return parts


def _completed(batch: memoryview, topic: Topic, result: _Result, *, with_digest: bool) -> memoryview:
    """Return the batch with a complete header. Set the error of ``result`` if a record is malformed."""
    try:
        return completed(batch, topic.settings.max_batch_bytes, with_digest=with_digest)
    except CorgiError as failure:
        result.error, result.message = Code.INVALID_RECORD, failure.message
        return batch


def _is_disk_full(context: KafkaContext, group: GroupId) -> bool:
    """Return whether transactional batches must be refused here, because they would pass as results.

    A Kafka client sends its input's offsets only after its batches, so these count as new messages.
    """
    return group in context.services.transactions.transactions.disk_full()


def _handle_single(call: Call[Request]) -> bool:
    """Do what ``handle`` would for one valid batch of a hosted partition. Return False for any other request."""
    request, session = call.request, call.session
    name, ((partition, data),) = request.topics[0]
    topic = session.context.node.meta.topics.by_name.get(name)
    if topic is None or data is None or not 0 <= partition < topic.partitions or request.acks not in _ANSWERED:
        return False
    group = topic.group_of(partition)
    if call.version < _FLEXIBLE or not session.context.node.groups[group].is_serving or _fault(data, call.version):
        return False
    if data[_MAX_TIMESTAMP_AT] & _SIGN or (request.transactional_id and _is_disk_full(session.context, group)):
        return False
    if not session.caller.unchecked and not _is_plainly_permitted(call, name, data):
        return False
    if topic.settings.queues:
        data = as_new_jobs(data, topic)

    def answered(reply: Message, _payload: Sequence[Buffer]) -> None:
        append_time = topic.settings.uses_append_time
        if type(reply) is not ProduceReply or reply.results[0][0]:
            result = _Result(partition, group, Code.NONE)
            pending = _Pending(call, [(name, [result])])
            pending.take([_Batch(topic.topic, partition, data, result, append_time)], reply)
            pending.done()
            return
        _, offset, time_ms = reply.results[0]
        hosted = session.context.node.groups[group]
        log = hosted.machine.partitions.get((topic.topic, partition)) if hosted.is_serving else None
        start = log.start if log is not None and log.open else -1
        body = _single_start(name) + _RESULT.pack(partition, 0, offset, time_ms if append_time else -1, start)
        call.answer_bytes((body, _SINGLE_END), len(body) + len(_SINGLE_END))

    timeout_ms = min(max(request.timeout_ms, TIMEOUT_MS_MIN), TIMEOUT_MS_MAX)
    session.ask(Produce(QUORUM, timeout_ms, ((topic.topic, partition, len(data)),)), data, answered)
    return True


def _is_plainly_permitted(call: Call[Request], name: str, batch: memoryview) -> bool:
    """Return whether the caller may write the batch as it is, without a further permission."""
    caller = call.session.caller
    is_transactional = parse_header(batch).attributes & ATTRIBUTE_TRANSACTIONAL
    if is_transactional or is_batches_name(name) or caller.writes_as_consumer(name):
        return False
    return caller.has(Operation.WRITE, Kind.TOPIC, name)


@lru_cache(maxsize=1024)
def _single_start(name: str) -> bytes:
    """Encode a flexible response for one partition, up to its result."""
    out = bytearray((_ONE,))
    put_text(out, name, compact=True)
    out.append(_ONE)
    return bytes(out)


def _authorized(call: Call[Request], topic: Topic, batch: memoryview) -> tuple[Code, memoryview]:
    """Check the transactional ID if the batch uses it, and a batch that holds letters or batches of jobs."""
    error = Code.NONE
    if parse_header(batch).attributes & ATTRIBUTE_TRANSACTIONAL:
        error = call.refusal(Operation.WRITE, Kind.TRANSACTIONAL_ID, call.request.transactional_id)
    caller = call.session.caller
    if error or not (caller.writes_as_consumer(topic.name) or caller.writes_batches(topic)):
        return error, batch
    try:
        return Code.NONE, memoryview(admitted(caller, batch, topic))
    except CorgiError as failure:
        if failure.code == "permission-denied":
            return Code.TOPIC_AUTHORIZATION_FAILED, batch
        return code_of(failure.kind.number), batch


def _fault(batch: memoryview | None, version: int) -> Code:
    """Return Kafka's error for an invalid batch, where the node's own check would differ or be missing."""
    if batch is None or len(batch) <= _MAGIC_AT:
        return Code.INVALID_RECORD
    if batch[_MAGIC_AT] != MAGIC or len(batch) < HEADER_BYTES:
        return Code.INVALID_RECORD
    header = parse_header(batch)
    if header.length + LENGTH_OVERHEAD != len(batch):
        return Code.INVALID_RECORD if 0 < header.length + LENGTH_OVERHEAD < len(batch) else Code.CORRUPT_MESSAGE
    if header.record_count <= 0 or header.last_offset_delta != header.record_count - 1:
        return Code.INVALID_RECORD
    attributes = header.attributes
    if attributes & ATTRIBUTE_CONTROL or (header.producer_id >= 0 and header.base_sequence < 0):
        return Code.INVALID_RECORD
    if attributes & ATTRIBUTE_LOG_APPEND_TIME:
        return Code.INVALID_TIMESTAMP
    codec = attributes & ATTRIBUTE_CODEC
    if codec > _ZSTD or (codec == _ZSTD and version < 7):
        return Code.UNSUPPORTED_COMPRESSION_TYPE
    return Code.NONE


def _refused_records(context: KafkaContext, batch: _Batch, client_id: str) -> tuple[Code, list[int]]:
    """Return the error, and the indexes of the records with a timestamp out of bounds, no key, or an invalid header."""
    try:
        place = context.services.router.to_write(batch.topic, batch.partition)
    except CorgiError:
        return Code.INVALID_RECORD, []
    try:
        records = read_batch(batch.data, checked=True)
    except CorgiError:  # only its header was checked
        return Code.CORRUPT_MESSAGE, []
    if place.timestamps is not None and (late := untimely([one.timestamp for one in records], place.timestamps)):
        return Code.INVALID_TIMESTAMP, late
    keyed = place.keyed or (place.queues is not None and not place.keyless)
    bad = [i for i, record in enumerate(records) if record.key is None and keyed]
    if place.queues is not None:
        keys = [record.key for record in records if record.key is not None]
        context.services.misplaced_keys.batch_refused(batch.topic, batch.partition, keys, client_id)
        bad += [i for i, record in enumerate(records) if not are_valid(record.headers, place.priorities)]
    bad = bad or [i for i, record in enumerate(records) if place.delays is not None and not is_sound(record.headers)]
    return Code.INVALID_RECORD, bad


def _start(context: KafkaContext, topic: TopicId, partition: int) -> int:
    """Return the log start offset of a partition, or -1."""
    try:
        return context.services.router.to_read(topic, partition)[1].start
    except CorgiError:
        return -1


def _encode(call: Call[Request], topics: list[tuple[str, list[_Result]]]) -> bytes:
    version = call.version
    compact = version >= _FLEXIBLE
    hints = Hints(call.session, _CURRENT_LEADER)
    out = bytearray()
    put_count(out, len(topics), compact=compact)
    for name, results in topics:
        put_text(out, name, compact=compact)
        put_count(out, len(results), compact=compact)
        for result in results:
            packed = _RESULT.pack(result.partition, result.error, result.offset, result.time, result.start)
            out += packed if version >= 5 else packed[:-8]
            if version >= 8:
                put_count(out, len(result.bad), compact=compact)
                for number in result.bad:
                    out += _INT32.pack(number)
                    put_text(out, result.message or None, compact=compact)
                    if compact:
                        out.append(0)
                put_text(out, result.message or None, compact=compact)
            if version >= _HINTS:
                hints.put_leader(out, result.error, result.group)
            elif compact:
                out.append(0)
        if compact:
            out.append(0)
    out += _INT32.pack(0)  # throttle time
    if version >= _HINTS:
        hints.put_nodes(out)
    elif compact:
        out.append(0)
    return bytes(out)


def _silent(request: Request) -> bool:
    return request.acks == 0


API = Api(0, "Produce", (3, 12), _FLEXIBLE, read, handle, floor=0, quiet=_silent)
