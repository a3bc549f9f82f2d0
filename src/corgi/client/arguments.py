"""Validation and conversion of SDK arguments: durations, times, acknowledgement modes, start positions and headers.

A duration is a ``timedelta``, a number of seconds, or text such as "30s", "250ms" or "1h30m". A time is an aware
datetime or milliseconds since the Unix epoch. Invalid arguments raise CorgiError "invalid-argument".
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Any, Literal

from corgi.base.errors import CorgiError
from corgi.base.limits import HEADERS_MAX
from corgi.base.records import TIMESTAMP_MAX, Header
lazy from corgi.base.jobs.job_results import IDENTITY, without_identity
lazy from corgi.client.core.names import name_error
lazy from corgi.client.core.options import ACKS
lazy from corgi.client.core.subscriber import Start

DURATIONS_CACHED = 64  # texts, which an application repeats in every call

Duration = timedelta | float | str
Time = datetime | int
Acks = Literal["none", "leader", "quorum"]
Compression = Literal["none", "lz4", "zstd", "gzip", "snappy"]
Headers = Mapping[str, bytes | str | None] | Sequence[tuple[str, bytes | str | None]]
Read = Literal["committed", "uncommitted"]
StartAt = Literal["earliest", "latest"] | int | datetime | Mapping[int, int]

NAME_MAX = 249  # maximum length of a consumer group name
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)", re.ASCII)
_DURATION = re.compile(r"(?:\d+(?:\.\d+)?(?:ms|s|m|h|d))+", re.ASCII)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_FIRST_MS = (datetime.min.replace(tzinfo=UTC) - _EPOCH) // _MILLISECOND
_LAST_MS = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MILLISECOND
OFFSET_MAX = 2**63 - 1


def seconds(duration: Duration, name: str = "the duration", *, zero: bool = False) -> float:
    """Convert a positive duration to seconds. With ``zero``, 0 is valid too."""
    if isinstance(duration, timedelta):
        value = duration.total_seconds()
    elif isinstance(duration, str):
        value = seconds_in(duration, name)
    elif type(duration) in (int, float):
        value = duration
    else:
        raise CorgiError(
            "invalid-argument", f"{name} must be a timedelta, a number of seconds or text, not {duration!r:.100}"
        )
    if not (0 < value <= 10 * 365 * 86_400 or (zero and value == 0)):
        least = "at least 0" if zero else "more than 0"
        raise CorgiError("invalid-argument", f"{name} must be {least} and less than ten years, not {duration!r:.100}")
    return float(value)


@lru_cache(maxsize=DURATIONS_CACHED)
def seconds_in(text: str, name: str) -> float:
    """Parse text such as "1h30m" to seconds, without a range check."""
    plain = text.replace(" ", "")
    if not _DURATION.fullmatch(plain):
        message = f"{name} must be a duration like '30s', '250ms' or '1h30m', not {text!r:.100}"
        raise CorgiError("invalid-argument", message)
    return sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(plain))


def milliseconds(time: Time, name: str = "timestamp") -> int:
    """Convert a time to ms since the Unix epoch. Naive datetimes and times before 1970 are invalid."""
    if isinstance(time, datetime):
        if time.tzinfo is None:
            raise CorgiError("invalid-argument", f"{name} must be an aware datetime; {time} has no time zone")
        value = (time - _EPOCH) // _MILLISECOND
    elif type(time) is int:
        value = time
    else:
        raise CorgiError("invalid-argument", f"{name} must be an aware datetime or ms since 1970, not {time!r}")
    if not 0 <= value < TIMESTAMP_MAX:
        raise CorgiError("invalid-argument", f"{name} is outside the supported range: {time!r}")
    return value


def moment(time: Time, name: str) -> int:
    """Convert a time to search for. Like ``milliseconds``, but datetimes before 1970 are clamped to the epoch."""
    if isinstance(time, datetime) and time.tzinfo is not None:
        time = max(time, _EPOCH)
    return milliseconds(time, name)


def as_datetime(timestamp_ms: int) -> datetime:
    """Convert ms since the Unix epoch to a UTC datetime, clamping it, since producers may set any timestamp."""
    return _EPOCH + min(max(timestamp_ms, _FIRST_MS), _LAST_MS) * _MILLISECOND


def acks_number(acks: str) -> int:
    number = ACKS.get(acks) if type(acks) is str else None
    if number is None:
        raise CorgiError("invalid-argument", f"acks must be one of {', '.join(ACKS)}, not {acks!r}")
    return number


class OwnHeaders(list[Header]):
    """Valid headers to which the SDK has added the identity of the job that it publishes."""


def header_list(headers: Headers) -> list[Header]:
    """Convert a new message's headers to pairs, preserving their order and any repeated names. Text becomes UTF-8.

    The headers may come from a consumed job, so those that identify a job are removed.
    """
    pairs: Iterable[Any] = headers
    if type(headers) is not tuple and type(headers) is not list:  # the exact type test saves 1 µs per message
        if isinstance(headers, OwnHeaders):
            return headers
        pairs = _pairs_in(headers)
    out: list[Header] = []
    has_identity = False
    try:
        for name, value in pairs:
            if type(name) is not str or not (type(value) is bytes or value is None) or not name.isascii():
                out.append(_unusual_header(name, value))
            else:
                out.append((name, value))
            if name in IDENTITY:
                has_identity = True
    except TypeError, ValueError:
        raise CorgiError("invalid-argument", f"headers must be a mapping or pairs, not {headers!r}") from None
    if len(out) > HEADERS_MAX and sum([not name.startswith("corgi-") for name, _ in out]) > HEADERS_MAX:
        text = f"a message can have {HEADERS_MAX:,} headers, not {len(out):,}"
        raise CorgiError("invalid-argument", text, hint="put the data into the message's value")
    return without_identity(out) if has_identity else out


def _unusual_header(name: object, value: object) -> Header:
    if type(name) is not str or not (value is None or type(value) is bytes or isinstance(value, str)):
        raise CorgiError(
            "invalid-argument", f"a header must be a str name with a bytes, str or None value, not {name!r}: {value!r}"
        )
    if any("\ud800" <= letter <= "\udfff" for letter in name):
        raise CorgiError("invalid-argument", f"the header name {name!r} cannot be encoded as UTF-8")
    return name, as_bytes(value, f"value of the header {name!r}")


def _pairs_in(headers: Headers) -> Iterable[Any]:
    pairs: object = headers.items() if isinstance(headers, Mapping) else headers
    if isinstance(pairs, (str, bytes)) or not isinstance(pairs, Iterable):
        raise CorgiError("invalid-argument", f"headers must be a mapping or pairs, not {headers!r}")
    return pairs


def committed(read: str) -> bool:
    """Return whether the isolation level ``read`` is "committed"."""
    return one_of(read, "read", ("committed", "uncommitted")) == "committed"


def start_at(start: StartAt) -> Start | dict[int, Start]:
    """Convert the start position of a subscription."""
    if isinstance(start, str) and start in ("earliest", "latest"):
        return Start(start)
    if isinstance(start, datetime):
        return Start("time", moment(start, "start"))
    if type(start) is int:
        return Start("offset", between(start, "start", 0, OFFSET_MAX))
    if isinstance(start, Mapping) and start:
        partitions = partition_numbers(start, "start")
        starts = [Start("offset", between(offset, "an offset", 0, OFFSET_MAX)) for offset in start.values()]
        return dict(zip(partitions, starts, strict=True))
    raise CorgiError(
        "invalid-argument",
        f"start must be 'earliest', 'latest', an offset, an aware datetime or {{partition: offset}}, not {start!r}",
    )


def partition_numbers(partitions: Iterable[int], name: str = "partitions") -> tuple[int, ...]:
    """Validate a list of partitions. An empty list is invalid, because a consumer would wait on it forever."""
    try:
        numbers = tuple(partitions)
    except TypeError:
        raise CorgiError(
            "invalid-argument", f"{name} must be a list of partition numbers, not {partitions!r}"
        ) from None
    if not numbers:
        raise CorgiError(
            "invalid-argument", f"{name} must list at least one partition", hint="omit it to use all partitions"
        )
    for number in numbers:
        if type(number) is not int:
            raise CorgiError("invalid-argument", f"a partition must be a non-negative integer, not {number!r}")
    return numbers


def group_name(group: str, name: str = "group") -> str:
    """Validate a consumer group name."""
    said: object = group
    if not isinstance(said, str) or not 1 <= len(group) <= NAME_MAX or not _encodable(group):
        raise CorgiError("invalid-argument", f"{name} must be a name of 1 to {NAME_MAX} characters, not {group!r}")
    return group


def one_of(value: str, name: str, choices: tuple[str, ...]) -> str:
    """Check that ``value`` is one of ``choices``."""
    said: object = value
    if said not in choices:
        raise CorgiError("invalid-argument", f"{name} must be one of {', '.join(choices)}, not {value!r}")
    return value


def between(value: int, name: str, minimum: int, maximum: int) -> int:
    """Check that ``value`` is an integer within the inclusive range."""
    kind: object = type(value)
    if kind is not int or not minimum <= value <= maximum:
        raise CorgiError("invalid-argument", f"{name} must be an integer from {minimum} to {maximum}, not {value!r}")
    return value


def topic_name(name: str) -> str:
    """Check that a topic name can be sent to the cluster. Raises "invalid-topic-name"."""
    if (error := name_error(name)) is not None:
        raise error
    return name


def _encodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def short_id(text: object, name: str, bytes_max: int) -> bytes:
    """Encode an ID that the application has chosen. Raises "invalid-argument"."""
    encoded = text.encode(errors="surrogatepass") if isinstance(text, str) else b""
    if not 1 <= len(encoded) <= bytes_max or encoded.decode(errors="replace") != text:
        raise CorgiError("invalid-argument", f"{name} must be text of 1 to {bytes_max} bytes, not {text!r:.300}")
    return encoded


def as_bytes(field: object, name: str) -> bytes | None:
    """Return a key or value as bytes, encoding text as UTF-8. Raises "invalid-argument" for other types."""
    if field is None or type(field) is bytes:
        return field
    if isinstance(field, str):
        try:
            return field.encode()
        except UnicodeEncodeError as error:
            raise CorgiError("invalid-argument", f"the {name} cannot be encoded as UTF-8: {error}") from None
    if isinstance(field, (bytes, bytearray, memoryview)):
        return bytes(field)
    raise CorgiError(
        "invalid-argument",
        f"a {name} must be bytes or str, not {type(field).__name__}",
        hint="for typed values use mq.topic(name, type)",
    )
