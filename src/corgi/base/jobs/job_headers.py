"""The headers that give a message of a queue topic its priority and its expiry time. Any client can set them.

- ``corgi-priority``: from 0 to the topic's ``priorities`` minus 1. Higher is sooner, and the default is 0.
- ``corgi-expires-at``: milliseconds since 1970. From then on the message is not delivered to workers.

Both are decimal text, and stay on the message. If a header is repeated, the last one counts.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol
from zlib import crc32

from corgi.base.errors import CorgiError
from corgi.base.limits import JOB_KEY_BYTES_MAX
from corgi.base.records import Header
lazy from corgi.base.topics.topic_settings import ParsedSettings

PRIORITY = "corgi-priority"
EXPIRES_AT = "corgi-expires-at"
TASK_NAME = "task"  # the name of a framework's task
RETRY_OF = "corgi-retry-of"  # the ID of the job that a framework retries with this one
FOLLOWS = "corgi-follows"  # continues accepted work; on a task for its sender's own queue, the sending job's ID
FOLLOWS_ELSEWHERE = b"elsewhere"  # its value on a task for any other queue
FOLLOW_UP = (FOLLOWS, b"")  # a full disk accepts a record with this header, as it does a result
RETRY_FOR = "corgi-retry-for"  # on the copy of a retried dead letter: the only consumer group that should get it
RETRY_CHECK = "corgi-retry-check"  # that copy's last header; see ``retry_check``
CHECKED_AT_DELIVERY = (EXPIRES_AT, RETRY_CHECK)  # a leader may withhold a message that has one of these
_DIGITS_MAX = 15  # enough for any representable date


def priority_of(headers: Iterable[Header]) -> int:
    """Return the priority in these headers, or 0 if there is no valid one."""
    return _last_number(headers, PRIORITY) or 0


def expiry_of(headers: Iterable[Header]) -> int | None:
    """Return the expiry time in these headers in ms since 1970, or None if there is no valid one."""
    return _last_number(headers, EXPIRES_AT)


class Stored(Protocol):
    """A decoded record or a message."""

    @property
    def timestamp(self) -> int: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def headers(self) -> Sequence[Header]: ...


def retry_check(topic: str, value: bytes | None, timestamp: int | None) -> Header:
    """Return the header that ties ``RETRY_FOR`` to one message, because dead letters and older SDKs pass headers on.

    A copy for a topic that replaces timestamps has none in its check.
    """
    time = b"" if timestamp is None else b"%d" % timestamp
    return RETRY_CHECK, b"%d@%b" % (crc32(value or b"", crc32(topic.encode())), time)


def retried_for(topic: str | None, record: Stored, *, at_any_time: bool = False) -> str | None:
    """Return the consumer group for which a retry made this record, if any. Without a topic, any check is accepted.

    Only the timestamp tells a copy from a new message with its content, and a topic may replace timestamps. A caller
    that delivers because of the answer therefore passes ``at_any_time``, and one that withholds does not.
    """
    if not record.headers or record.headers[-1][0] != RETRY_CHECK:
        return None
    checksum, _, time = (record.headers[-1][1] or b"").partition(b"@")
    check = RETRY_CHECK, b"%b@%b" % (checksum, b"%d" % record.timestamp if at_any_time or not time else time)
    if topic and check != retry_check(topic, record.value, record.timestamp):
        return None
    return (dict(record.headers).get(RETRY_FOR) or b"").decode(errors="replace")


def check_job_headers(headers: Iterable[Header], priorities: int) -> None:
    """Raise CorgiError "invalid-record" for an invalid header. A topic without priorities ignores that header."""
    for name, value in headers:
        if name == PRIORITY and priorities > 1:
            priority = _number(value)
            if priority is None or priority >= priorities:
                what = f"a number from 0 to {priorities - 1} as decimal text"
                raise CorgiError("invalid-record", f"the header {name} must be {what}, not {(value or b'')[:40]!r}")
        elif name == EXPIRES_AT and _number(value) is None:
            what = "milliseconds since 1970 as decimal text"
            raise CorgiError("invalid-record", f"the header {name} must be {what}, not {(value or b'')[:40]!r}")


def long_key(key: bytes) -> CorgiError:
    """Return the error for a job's key with more than ``JOB_KEY_BYTES_MAX`` bytes."""
    text = f"the key of a job can have {JOB_KEY_BYTES_MAX:,} bytes, not {len(key):,}"
    return CorgiError("record-too-large", text, hint="use a hash of it as the key")


def check_job_options(topic: str, settings: ParsedSettings, priority: int | None, *, expires: bool) -> None:
    """Raise CorgiError "invalid-argument" if a topic with these settings has no such priority, or no expiry."""
    priorities = settings.priorities
    if expires and not settings.queues:
        raise CorgiError("invalid-argument", f"expires needs a topic with queues, and {topic!r} has none")
    if priority and priorities == 1:
        hint = 'create the topic with kind="tasks" or kind="jobs", which have the priorities 0 to 9'
        raise CorgiError("invalid-argument", f"the topic {topic!r} has no priorities", hint=hint)
    if priority and priority >= priorities:
        text = f"the topic {topic!r} has the priorities 0 to {priorities - 1}, not {priority}"
        raise CorgiError("invalid-argument", text)


def are_valid(headers: Iterable[Header], priorities: int) -> bool:
    """Return whether ``check_job_headers`` accepts these headers."""
    try:
        check_job_headers(headers, priorities)
    except CorgiError:
        return False
    return True


def _last_number(headers: Iterable[Header], wanted: str) -> int | None:
    found = None
    for name, value in headers:
        if name == wanted:
            found = _number(value)
    return found


def _number(text: bytes | None) -> int | None:
    return int(text) if text and len(text) <= _DIGITS_MAX and text.isdigit() else None
