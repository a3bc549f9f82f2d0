"""The permissions of requests that append batches.

Records that only a consumer's rights permit are marked. A batch of jobs names the topic of its callback, which a worker
publishes later, so its submitter must be allowed to publish there.
"""

from collections.abc import Container, Mapping
from functools import partial
from itertools import accumulate
from typing import Any

from msgspec.structs import replace

from corgi.base.auth.access import Kind, Operation
from corgi.base.batches.batch import check_batch
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.job_results import CALLBACK_TOPIC
from corgi.base.records import read_batch
from corgi.broker.access.authority import Caller
from corgi.broker.access.check import Check, Filtered, Narrowed
from corgi.broker.access.letters import marked
from corgi.core.state.metadata.topics import Topic
from corgi.wire.messages import Produce, ProduceReply
from corgi.wire.spool_messages import Spool, SpoolReply

_Batches = tuple[tuple[TopicId, int, int], ...]  # topic, partition and length of each batch in a payload


def admitted(caller: Caller, batch: Buffer, topic: Topic) -> bytes:
    """Return what to store for a record batch that ``Check.appends`` has restricted. Raises CorgiError."""
    if not caller.writes_batches(topic):
        return marked(batch, topic)
    check_batch(memoryview(batch))
    headers = [header for record in read_batch(batch, checked=True) for header in record.headers]
    for name in {(value or b"").decode(errors="replace") for header, value in headers if header == CALLBACK_TOPIC}:
        if not caller.permits("SubmitBatch", Operation.WRITE, Kind.TOPIC, name) or caller.writes_as_consumer(name):
            text = f"the user lacks the permission write on the topic {name!r:.300}, which the callback needs"
            raise CorgiError("permission-denied", text)
    return bytes(batch)


def may_produce(check: Check, message: Produce | Spool, payload: memoryview) -> Narrowed | None:
    """Deny batches one by one, because a client puts several topics in one request."""
    refused: dict[int, CorgiError] = {}
    letters: dict[int, bytes] = {}
    start = 0
    for index, (topic, _, length) in enumerate(message.batches):
        try:
            if check.appends(topic):
                letters[index] = admitted(check.caller, payload[start : start + length], check.topics.by_id[topic])
        except CorgiError as error:
            refused[index] = error
        start += length
    if not refused and not letters:
        return None
    if isinstance(message, Produce) and not message.acks:
        for refusal in refused.values():
            if refusal.code in ("permission-denied", "unsettled"):
                raise refusal  # there is no reply to carry it, so the connection is closed
    kept, payload = _rewritten(message.batches, payload, letters, refused)
    restore = partial(_with_refusals, message, refused) if refused else None
    return Narrowed(replace(message, batches=kept) if kept else None, payload, restore)


def may_append_all(check: Check, message: Any, field: str, payload: memoryview) -> Narrowed | None:
    """Require Write for all batches that ``field`` lists, and mark those that need it."""
    batches: _Batches = getattr(message, field)
    to_mark = [check.appends(topic) for topic, _, _ in batches]
    if not any(to_mark):
        return None
    ends = accumulate([length for _, _, length in batches])
    letters = {
        index: admitted(check.caller, payload[end - length : end], check.topics.by_id[topic])
        for index, ((topic, _, length), end) in enumerate(zip(batches, ends, strict=True))
        if to_mark[index]
    }
    batches, payload = _rewritten(batches, payload, letters)
    return Narrowed(replace(message, **{field: batches}), payload)


def _with_refusals(
    message: Produce | Spool, refused: dict[int, CorgiError], reply: ProduceReply | SpoolReply | None, _: object
) -> Filtered:
    if reply is None:
        reply = SpoolReply(()) if isinstance(message, Spool) else ProduceReply(())
    stored = iter(reply.results)
    results = [
        (refused[index].kind.number, Offset(-1), -1) if index in refused else next(stored)
        for index in range(len(message.batches))
    ]
    text = reply.message or next(iter(refused.values())).message
    if isinstance(reply, ProduceReply):  # its indexes count only the batches that were passed on
        kept = [index for index in range(len(message.batches)) if index not in refused]
        details = [(kept[index], detail) for index, detail in reply.details]
        details += [(index, error.message) for index, error in refused.items() if error.message != text]
        reply = replace(reply, full=tuple([kept[index] for index in reply.full]), details=tuple(details))
    return replace(reply, results=tuple(results), message=text), ()


def _rewritten(
    batches: _Batches, payload: memoryview, replaced: Mapping[int, bytes], dropped: Container[int] = ()
) -> tuple[_Batches, memoryview]:
    kept = []
    pieces = []
    start = 0
    for index, (topic, partition, length) in enumerate(batches):
        if index not in dropped:
            pieces.append(replaced.get(index) or payload[start : start + length])
            kept.append((topic, partition, len(pieces[-1])))
        start += length
    return tuple(kept), memoryview(b"".join(pieces))
