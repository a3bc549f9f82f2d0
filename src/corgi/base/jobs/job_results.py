"""The format of job results: the topics that store them, their records, and the states of a submitted job (ADR 66).

A topic with the setting ``results_group`` has two companion topics, which are colocated with it and name it in a label.
``TOPIC.results`` is compacted. It has a job's result under the job's token, and its progress under a second key.
``TOPIC.batches`` has one job for each batch, whose result is also stored in ``TOPIC.results``.
"""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Literal, NamedTuple

from corgi.base.jobs.job_headers import EXPIRES_AT, RETRY_CHECK, RETRY_FOR
from corgi.base.limits import KIB
from corgi.base.records import Header
from corgi.base.topics.part_names import batches_name, is_batches_name, results_name, steps_name

SOURCE_LABEL = "label.corgi.results_of"  # on a companion topic: the name of the topic with the jobs
GROUP_DEFAULT = "workers"

TOKEN = "corgi-job-token"  # on a job: a random value in hexadecimal, which is the key of its result
REQUEST = "corgi-request"  # on a job: do not start it after its expiry time
FIRST_OFFSET = "corgi-job-offset"  # on a copy that continues a job: the offset of the job's first message
HELD_KEYS = "corgi-held-keys"  # on a child: digests of the topics and keys of the jobs that wait for it
SUBMITTER = "corgi-submitter"  # on a job with a named timer: the digest of its user, in hexadecimal
# These belong to one job, and are never passed on.
IDENTITY = frozenset((TOKEN, REQUEST, FIRST_OFFSET, HELD_KEYS, SUBMITTER, RETRY_FOR, RETRY_CHECK))
CALLBACK_TOPIC = "corgi-batch-topic"  # on a batch: the topic of its callback, to which its submitter may publish
ENDING = "corgi-ending"  # on a record under ``ending_key``: the job's state
KIND = "corgi-result"  # on a result that has no value: one of the next two
NO_VALUE = b"none"
NOT_STARTED = b"expired"
SUPPLEMENT = "corgi-supplement"  # on any record with a typed value: what its encoding lacks, which only SDKs read

TOKEN_CHARACTERS = 24
WITHHELD = b"0" * TOKEN_CHARACTERS  # replaces the token of another user's job in a reply (ADR 105)
RESULT_BYTES_MAX = 512 * KIB
SUPPLEMENT_BYTES_MAX = 256 * KIB
PROGRESS_BYTES_MAX = 4 * KIB
JOB_NAME_CHARACTERS_MAX = 190  # it fits the name of a step, after a prefix
BATCH_JOBS_MAX = 100_000
COPIES_MAX = 10_000  # of one job, whose offsets are recorded
RECENT_COPIES = 200  # these stay recorded after their messages are deleted

State = Literal[
    "delayed", "ready", "running", "retrying", "waiting", "undoing",
    "succeeded", "dead", "cancelled", "purged", "expired", "skipped", "filtered", "no_result", "deleted",
    "result_expired", "not_found", "unknown",
]  # fmt: skip
UNFINISHED = frozenset(("unknown", "delayed", "ready", "running", "retrying", "waiting", "undoing"))


class Ending(NamedTuple):
    """How a job has ended according to the history, and when. ``time_ms`` is -1 if that is not known.

    Attributes:
        is_recorded: A record states it. Otherwise it follows from the current state, and a record may still arrive.
        is_certain: False if the job may have ended in another way before the history starts.
        is_identified: The message or its dead letter has the job's token. Otherwise only the offset matches.
        position: The offset of its record in the history, or -1. Unlike the nodes' clocks, it orders two endings.
    """

    state: State
    text: str = ""
    time_ms: int = -1
    is_recorded: bool = True
    is_certain: bool = True
    is_identified: bool = True
    position: int = -1


def results_topic(name: str, config: Mapping[str, str]) -> str:
    """Return the name of the topic that stores the results of this topic's jobs."""
    return results_name(source_of(name, config) or name)


def source_of(name: str, config: Mapping[str, str]) -> str:
    """Return the topic whose companion this topic is, or ""."""
    source = config.get(SOURCE_LABEL, "")
    return source if name in (results_name(source), batches_name(source), steps_name(source)) else ""


def holds_batches(name: str, results_group: str) -> bool:
    """Return whether workers take batches from a topic. Unlike its label, these two cannot be changed."""
    return bool(results_group) and is_batches_name(name)


def token_of(headers: Iterable[Header]) -> bytes | None:
    """Return a job's token, or None if it was published and not submitted."""
    token = dict(headers).get(TOKEN)
    is_valid = token is not None and len(token) == TOKEN_CHARACTERS and not token.strip(b"0123456789abcdef")
    return token if is_valid else None


def supplement_in(headers: Iterable[Header]) -> bytes:
    """Return the supplement of a record's value, or b"". One that is too long is cut, so that its reader fails."""
    return (dict(headers).get(SUPPLEMENT) or b"")[:SUPPLEMENT_BYTES_MAX]


def member_token(secret: bytes, position: int) -> bytes:
    """Return the token of the job at this position in a batch."""
    return blake2b(b"%s/%d" % (secret, position), digest_size=TOKEN_CHARACTERS // 2).hexdigest().encode()


def without_identity(headers: Sequence[Header]) -> list[Header]:
    """Return the headers that another message may take from a job. A request's expiry time is its caller's timeout."""
    dropped = IDENTITY | {EXPIRES_AT} if REQUEST in dict(headers) else IDENTITY
    return [header for header in headers if header[0] not in dropped]


def offset_in(text: bytes | None, default: int) -> int:
    """Return the offset in a ``FIRST_OFFSET`` header, if it is valid."""
    return int(text[:18]) if text and text.isdigit() else default


def offset_key(token: bytes) -> bytes:
    """Return the key of the offsets of a job that copies of dead letters continue: theirs, and the original's.

    A job from an outbox has this record from the start. It is empty if the message was deleted before that.
    """
    return token + b"/offset"


def encode_offsets(offsets: Iterable[int], log_start: int) -> bytes:
    """Return the value under an ``offset_key``. An old message is kept while a reset can still reopen it."""
    newest = sorted(set(offsets), reverse=True)[:COPIES_MAX]
    older = [offset for offset in newest[RECENT_COPIES:] if offset >= log_start]
    return b" ".join([b"%d" % offset for offset in newest[:RECENT_COPIES] + older])


def decode_offsets(value: bytes | None) -> list[int]:
    """Return the valid offsets under an ``offset_key``."""
    return [int(text[:18]) for text in (value or b"").split()[:COPIES_MAX] if text.isdigit()]


def ending_key(token: bytes) -> bytes:
    """Return the key of a job's ending, which keeps the cause for as long as a result would be kept.

    The command that cancels, purges or expires the job stores it. With a dead letter it has the error, and no header
    ``ENDING``. Below feature level 9, and for a dead letter below level 8, it is written before that command, although
    the job may end in another way first. So it counts only for a job that has ended without another known cause.
    """
    return token + b"/ending"


def batch_key(token: bytes) -> bytes:
    """Return the key of the copy of a batch that an operator has ended. Its jobs can still be cancelled with it."""
    return token + b"/batch"


def progress_key(token: bytes) -> bytes:
    """Return the key of a job's progress. It differs from that of the result, so a late report cannot replace it."""
    return token + b"/progress"
