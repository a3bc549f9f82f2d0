"""What a command uses disk space for, which decides how long a full disk accepts it (``disk_space``).

Proposers and acceptors both classify a command by its content, with these functions. Only a topic of results is looked
up in the catalog, whose copies differ while a topic is being created or deleted. An unknown topic gets the lower use,
so that an acceptor does not refuse what the proposer has admitted.

A part of a two-phase transaction does not show whether the transaction settles an input. So all parts count as results,
and the node that receives any other transaction refuses it before it writes anything.
"""

from enum import IntEnum

from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL, HEADER_BYTES, parse_header
from corgi.base.cluster.command import Buffer, CommandKind, decode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, DELAY, FIRST_USER_TOPIC, TRANSACTIONS, TopicId
from corgi.base.jobs import dead_letters
from corgi.base.jobs.job_headers import FOLLOWS, RETRY_OF
from corgi.base.jobs.job_results import source_of
from corgi.base.records import iter_batch
from corgi.base.topics.part_names import is_batches_name
from corgi.core.state.delays.timers import message_of
from corgi.core.state.metadata.catalog import Catalog
from corgi.core.state.mirroring.mirrored import holds_batches

_COPIES = (CommandKind.MIRRORED, CommandKind.COPIED_JOBS)  # their bodies are a table, and then any batches
_WITH_MESSAGES = (CommandKind.CHUNKED, CommandKind.COMPACTED, CommandKind.SPOOLED)
_LETTER_HEADERS = frozenset((dead_letters.TOPIC, dead_letters.ERROR))


class SpaceUse(IntEnum):
    """A disk that admits one use also admits the lower ones. Heartbeats carry these numbers."""

    FREEING = 0  # deletions, changes of settings and elections; the submitter declares it with ``frees_space``
    ORDINARY = 1  # everything without messages, such as leases, settlements and commits
    RESULT = 2  # the messages that continue accepted ones: results, states, dead letters and retries
    TIMER = 3  # delayed messages that have become due, and the tasks that tasks send, which can multiply
    MESSAGE = 4  # new messages, and copies that use space before they free any


def use_of(kind: int, body: Buffer, meta: Catalog) -> SpaceUse:
    """Classify a command as any use except FREEING. Raises CorgiError if it is malformed."""
    if kind == CommandKind.DATA:
        return _use_of_data(memoryview(body), meta)
    if kind in _WITH_MESSAGES or (kind in _COPIES and holds_batches(memoryview(body))):
        return SpaceUse.MESSAGE
    return SpaceUse.ORDINARY


def is_new(topic: TopicId, batch: Buffer, meta: Catalog) -> bool:
    """Return whether a batch for a user topic needs more space than results may use."""
    return not (_may_hold_results(topic, meta) or _continues_jobs(batch))


def _use_of_data(body: memoryview, meta: Catalog) -> SpaceUse:
    data = decode_data(body, 0)
    batches = [(append.topic, body[append.at : append.at + append.length]) for append in data.appends]
    messages = [(topic, batch) for topic, batch in batches if topic >= FIRST_USER_TOPIC]
    timers = [record.value for topic, batch in batches if topic == DELAY for record in iter_batch(batch)]
    delayed = [message_of(timer) for timer in timers if timer is not None]
    if not messages and not delayed:
        return SpaceUse.ORDINARY
    # A guarded command that also writes one of these settles an input, or commits a prepared message.
    has_input = any(topic in (CHECKPOINTS, TRANSACTIONS) for topic, _ in batches)
    fires_timers = bool(timers) and not delayed and not data.records  # a client's request has a deduplication entry
    if data.guards and has_input:
        return SpaceUse.RESULT
    new = [batch for topic, batch in messages if not _is_transactional(batch) and is_new(topic, batch, meta)]
    if not new and all(map(_continues_jobs, delayed)):
        return SpaceUse.RESULT
    follows = all(_continues_jobs(batch, with_tasks=True) for batch in (*new, *delayed))
    return SpaceUse.TIMER if follows or (data.guards and fires_timers) else SpaceUse.MESSAGE


def _is_transactional(batch: Buffer) -> bool:
    return len(batch) >= HEADER_BYTES and bool(parse_header(batch).attributes & ATTRIBUTE_TRANSACTIONAL)


def _continues_jobs(batch: Buffer, *, with_tasks: bool = False) -> bool:
    """Return whether every record is a dead letter, a retry, a state or, ``with_tasks``, a task that a task sends."""
    try:
        headers = (dict(record.headers) for record in iter_batch(batch, checked=True))
        marks = (one.get(FOLLOWS) for one in headers if not (RETRY_OF in one or one.keys() >= _LETTER_HEADERS))
        return all(mark == b"" or (with_tasks and mark) for mark in marks)
    except CorgiError:  # plain topics store batches without decoding them
        return False


def _may_hold_results(topic: TopicId, meta: Catalog) -> bool:
    found = meta.topics.by_id.get(topic)
    if found is None:
        return True
    return bool(source_of(found.name, found.config)) and not is_batches_name(found.name)
