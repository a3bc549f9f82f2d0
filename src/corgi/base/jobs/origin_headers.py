"""Headers that say why a message was published, and the ids of timers that applications name."""

from collections.abc import Iterable
from hashlib import blake2b

from corgi.base.records import Header, encode_batch, read_batch

DEBOUNCED_SINCE = "corgi-debounced-since"  # the time of a debounced job's first submit, as for SCHEDULED_AT
DEDUP_ID = "corgi-dedup-id"
SCHEDULE = "corgi-schedule"  # the schedule's name
SCHEDULED_AT = "corgi-scheduled-at"  # the time that the message stands for, in ms since 1970 as decimal text
SEND_ID = "corgi-send-id"  # identifies one send of a delayed task, so that its sender can find it after an outage
SEND_ID_CHARACTERS = 16  # random hexadecimal digits
TIMER = "corgi-timer"  # a timer has held this task, so it is due, whatever time its framework has written into it
UNIQUE = "corgi-unique"  # the name with which a job was submitted

TIMER_NAME_BYTES_MAX = 54
_NAMED = b"\0name\0"  # followed by the topic id, because the timers of all topics in a Paxos group share one table
_TOPIC_AT = len(_NAMED)
_NAME_AT = _TOPIC_AT + 4
# Set in the first byte of the topic id if the id means the timer of one partition (``state.delays.timer_keys``).
# Released SDKs take the name from a fixed position, so the two forms can differ nowhere else.
_OF_PARTITION = 0x80
# From feature level 11, these follow the name if the message has a key. The mark is in no UTF-8 text.
KEY_MARK = b"\xff"
KEY_DIGEST_BYTES = 8
KEY_SUFFIX_BYTES = len(KEY_MARK) + KEY_DIGEST_BYTES
TIMER_ID_BYTES_MAX = _NAME_AT + TIMER_NAME_BYTES_MAX + KEY_SUFFIX_BYTES


def describe_origin(headers: Iterable[Header]) -> str:
    """Return the text for a trace's first event, or ""."""
    for name, value in headers:
        if name in (SCHEDULE, DEDUP_ID) and value:
            text = value[:300].decode(errors="replace")
            return f"by the schedule {text!r}" if name == SCHEDULE else f"with the deduplication ID {text!r}"
    return ""


def scheduled_batch(name: str, stored: bytes, time_ms: int, identity: Iterable[Header] = ()) -> bytes:
    """Return the batch to publish for one time of a schedule."""
    record = read_batch(stored, checked=True)[0]
    headers = [*record.headers, (SCHEDULE, name.encode()), (SCHEDULED_AT, b"%d" % time_ms), *identity]
    return encode_batch([(record.key, record.value, headers, time_ms)])


def named_timer_id(topic: int, name: bytes) -> bytes:
    return _NAMED + topic.to_bytes(4, "big") + name


def keyed_name(name: bytes, key: bytes | None) -> bytes:
    """Return the form of a name that applies only to messages with this key."""
    return name if key is None else name + KEY_MARK + blake2b(key, digest_size=KEY_DIGEST_BYTES).digest()


def personal_name(name: bytes, key: bytes | None, submitter: bytes) -> bytes:
    """Like ``keyed_name``, for only one user's messages. No key has the same form."""
    digest = blake2b(keyed_name(name, key), digest_size=KEY_DIGEST_BYTES, salt=submitter, person=b"personal").digest()
    return name + KEY_MARK + digest


def without_key(timer_id: bytes) -> bytes:
    """Return the id that a timer would have if its message had no key."""
    has_key = is_named(timer_id) and timer_id[_NAME_AT + 1 :][-KEY_SUFFIX_BYTES:-KEY_DIGEST_BYTES] == KEY_MARK
    return timer_id[:-KEY_SUFFIX_BYTES] if has_key else timer_id


def is_named(timer_id: bytes) -> bool:
    return timer_id.startswith(_NAMED)


def is_partition_id(timer_id: bytes) -> bool:
    """Return whether an id means the named timer of one partition, and not those of a whole topic."""
    return is_named(timer_id) and len(timer_id) > _NAME_AT and bool(timer_id[_TOPIC_AT] & _OF_PARTITION)


def as_partition_id(timer_id: bytes) -> bytes:
    """Return the form of a named timer's id that means one partition."""
    first = bytes([byte | _OF_PARTITION for byte in timer_id[_TOPIC_AT : _TOPIC_AT + 1]])
    return _NAMED + first + timer_id[_TOPIC_AT + 1 :]


def as_topic_id(timer_id: bytes) -> bytes:
    """Return the form of a named timer's id that ``named_timer_id`` builds."""
    first = bytes([byte & ~_OF_PARTITION for byte in timer_id[_TOPIC_AT : _TOPIC_AT + 1]])
    return _NAMED + first + timer_id[_TOPIC_AT + 1 :]


def timer_topic(timer_id: bytes) -> int:
    """Return the topic id in the id of a named timer."""
    return int.from_bytes(as_topic_id(timer_id)[_TOPIC_AT:_NAME_AT], "big")


def timer_name(timer_id: bytes) -> bytes | None:
    """Return the ``keyed_name`` in a timer's id, or None if it has no name."""
    return timer_id[_NAME_AT:] if is_named(timer_id) else None
