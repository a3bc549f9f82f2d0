"""The outcome of each message that a history record settled: results, a dead letter, or a copy for a retry."""

from dataclasses import dataclass, field

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.ids import TopicId
from corgi.base.jobs import dead_letters, job_results
from corgi.base.records import iter_batch
from corgi.base.topics import part_names
from corgi.broker.service.host import PaxosGroup
from corgi.broker.trace.jobs import RECORDS_PER_STEP, Job, StoredBatch
from corgi.broker.trace.links import Result, command_of, sources_of
from corgi.broker.trace.provenance import find_result
from corgi.core.state.metadata.topics import Topics
from corgi.core.state.queues.settlement_records import Settlement
from corgi.core.state.queues.trace_notes import HistoryRecord


@dataclass(frozen=True, slots=True)
class Letter:
    """A copy of a failed message in the dead-letter topic, or with ``dead`` False in the retry topic."""

    dead: bool
    error: str
    attempt: int
    not_before_ms: int
    job_token: bytes | None = None


@dataclass(slots=True)
class Outcome:
    """The results of one message that are still stored, and its letter if it has one."""

    places: list[tuple[str, int, int]] = field(default_factory=list)
    letter: Letter | None = None


def outcomes_of(
    group: PaxosGroup,
    topics: Topics,
    batch: StoredBatch,
    record: HistoryRecord,
    messages: dict[int, DecodedRecord | None],
) -> Job[dict[int, Outcome]]:
    """Return the outcomes that ``record`` stored for ``messages``, by offset.

    A result is attributed to a message only if the record names its source, or if it is a letter that names the
    message. Other messages that the same commit settled have nothing to do with it.
    """
    outcomes: dict[int, Outcome] = {}
    source = topics.by_id.get(TopicId(record.key.topic))
    if source is None or batch.value is None:
        return outcomes
    origins = {_origin(source.name, record, offset, message): offset for offset, message in messages.items()}
    names = {origin.topic for origin in origins}
    dead = {part_names.dead_topic(name, record.key.group) for name in names}
    retry = {part_names.retry_topic(name, record.key.group) for name in names}
    has_endings = isinstance(record.body, Settlement) and bool(record.body.why or record.body.cause)
    for result in command_of(batch).results:
        target = topics.by_id.get(result.topic)
        if has_endings and target is not None and job_results.source_of(target.name, target.config):
            continue  # the endings of submitted jobs, which are no results
        owners = dict(enumerate(sources_of(record, result) or ()))
        if target is None or target.name in dead or target.name in retry:  # a deleted topic may have held letters
            letters = yield from _letters(batch, result, origins)
            for position, (offset, letter) in letters.items():
                owners[position] = offset
                outcomes.setdefault(offset, Outcome()).letter = letter
        entry = None
        if target is not None and not messages.keys().isdisjoint(owners.values()):
            entry = yield from find_result(group, result.topic, result.partition, batch.entry.slot, result.at)
        if target is not None and entry is not None:
            for position, offset in owners.items():
                if offset in messages:
                    place = target.name, result.partition, entry.base_offset + position
                    outcomes.setdefault(offset, Outcome()).places.append(place)
        yield None
    return outcomes


def _origin(topic: str, record: HistoryRecord, offset: int, message: DecodedRecord | None) -> dead_letters.Origin:
    """Return the location that a letter of this message names. For a copy in a retry topic, it is the original's."""
    named = None if message is None else _named_origin(dict(message.headers))
    if named is not None and topic == part_names.retry_topic(named.topic, record.key.group):
        return named
    return dead_letters.Origin(topic, record.key.partition, offset)


def _letters(
    batch: StoredBatch, result: Result, origins: dict[dead_letters.Origin, int]
) -> Job[dict[int, tuple[int, Letter]]]:
    """Return the letters in ``result`` that name one of ``origins``, with their messages' offsets, by position."""
    assert batch.value is not None
    found = {}
    for position, record in enumerate(iter_batch(batch.value[result.at : result.at + result.length], checked=True)):
        headers = dict(record.headers)
        origin = _named_origin(headers)
        if origin in origins:
            error = (headers.get(dead_letters.ERROR) or b"").decode(errors="replace")
            attempt, not_before_ms = _number(headers, dead_letters.ATTEMPT), _number(headers, dead_letters.NOT_BEFORE)
            dead = dead_letters.NOT_BEFORE not in headers
            # A copy for a retry has the number of the next attempt.
            attempt = max(attempt if dead else attempt - 1, 0)
            letter = Letter(dead, error, attempt, max(not_before_ms, 0), job_results.token_of(record.headers))
            found[position] = origins[origin], letter
        if position % RECORDS_PER_STEP == RECORDS_PER_STEP - 1:
            yield None
    return found


def _named_origin(headers: dict[str, bytes | None]) -> dead_letters.Origin | None:
    topic = headers.get(dead_letters.TOPIC)
    if topic is None:
        return None
    partition, offset = _number(headers, dead_letters.PARTITION), _number(headers, dead_letters.OFFSET)
    return dead_letters.Origin(topic.decode(errors="replace"), partition, offset)


def _number(headers: dict[str, bytes | None], name: str) -> int:
    text = headers.get(name) or b""
    return int(text) if text.isdigit() and len(text) < 19 else -1
