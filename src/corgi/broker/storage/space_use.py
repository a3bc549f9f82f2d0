"""What a command uses disk space for, which decides how long a full disk accepts it (``disk_space``).

Proposers and acceptors both classify a command by its content, with these functions.
"""

from __future__ import annotations

from enum import IntEnum

from corgi.base.command import Buffer, CommandKind, decode_data
from corgi.base.dead_letters import holds_letters
from corgi.base.ids import CHECKPOINTS, DELAY, FIRST_USER_TOPIC, TopicId
from corgi.base.job_results import RESULTS_SUFFIX, source_of
from corgi.base.records import iter_batch
from corgi.state.catalog import Catalog
from corgi.state.mirrored import holds_batches

_COPIES = (CommandKind.MIRRORED, CommandKind.COPIED_JOBS)  # their bodies are a table, and then any batches
_WITH_MESSAGES = (CommandKind.CHUNKED, CommandKind.COMPACTED, CommandKind.SPOOLED)


class SpaceUse(IntEnum):
    """A disk that admits one use also admits the lower ones. Heartbeats carry these numbers."""

    FREEING = 0  # deletions, changes of settings and elections; the submitter declares it with ``frees_space``
    ORDINARY = 1  # everything without messages, such as leases, settlements and commits
    RESULT = 2  # the messages that draining a backlog produces: results and dead letters
    MESSAGE = 3  # new messages, and copies that use space before they free any


def use_of(kind: int, body: Buffer, meta: Catalog) -> SpaceUse:
    """Classify a command as ORDINARY, RESULT or MESSAGE. Raises CorgiError if it is malformed."""
    if kind == CommandKind.DATA:
        return _use_of_data(memoryview(body), meta)
    if kind in _WITH_MESSAGES or (kind in _COPIES and holds_batches(memoryview(body))):
        return SpaceUse.MESSAGE
    return SpaceUse.ORDINARY


def _use_of_data(body: memoryview, meta: Catalog) -> SpaceUse:
    data = decode_data(body, 0)
    topics = [append.topic for append in data.appends]
    with_messages = {topic for topic in topics if topic >= FIRST_USER_TOPIC or topic == DELAY}
    if not with_messages:
        return SpaceUse.ORDINARY
    settles_input = bool(data.guards) and CHECKPOINTS in topics
    ends_timers = topics == [DELAY] and _has_no_values(body[data.appends[0].at :])
    if settles_input or ends_timers or all(_holds_results(topic, meta) for topic in with_messages):
        return SpaceUse.RESULT
    return SpaceUse.MESSAGE


def _has_no_values(batch: memoryview) -> bool:
    return all(record.value is None for record in iter_batch(batch))


def _holds_results(topic: TopicId, meta: Catalog) -> bool:
    """Return whether a topic is known to hold results, dead letters or retries."""
    found = meta.topics.by_id.get(topic)
    if found is None:
        return False
    is_companion = bool(source_of(found.name, found.config))
    return holds_letters(found.name) or (is_companion and found.name.endswith(RESULTS_SUFFIX))
