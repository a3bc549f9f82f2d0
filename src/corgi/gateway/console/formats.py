"""Formatting of numbers, times and untrusted text for pages."""

import re
import time
from urllib.parse import quote, urlencode

from corgi._internal import as_datetime

MISSING = "–"
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))
_MEMBER_SUFFIX = re.compile(r"-[0-9a-f]{16}(?:-[0-9a-f]+)?(?=, |$)")


def number(value: float | None) -> str:
    """Format a count: "1,204"."""
    return MISSING if value is None else f"{value:,.0f}"


def count(value: int, noun: str) -> str:
    """Format a count with its noun: "1,204 messages"."""
    return f"{value:,} {noun}{'' if value == 1 else 's'}"


def rate(value: float | None) -> str:
    """Format a rate, with a decimal only if it is small."""
    return f"{value:.1f}" if value and value < 10 else number(value)


def compact(value: float) -> str:
    """Format an axis label: "2.5k"."""
    for size, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:.3g}{suffix}"
    return f"{value:.3g}"


def duration(seconds: float) -> str:
    """Format a duration in at most two units: "40 ms", "3.2 s", "4 min 10 s"."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms" if seconds > 0 else "0 s"
    if seconds < 60:
        return f"{seconds:.1f} s".replace(".0", "") if seconds < 10 else f"{int(seconds)} s"
    (size, name), (small, small_name) = next(_UNITS[at : at + 2] for at in range(3) if seconds >= _UNITS[at][0])
    whole, rest = divmod(int(seconds), size)
    return f"{whole} {name}" + (f" {rest // small} {small_name}" if rest >= small else "")


def ago(timestamp_ms: int) -> str:
    """Format a time relative to now, rounded to one unit: "12 s ago", "in 36 h"."""
    seconds = round(time.time() - timestamp_ms / 1000)
    if not seconds:
        return "now"
    size, unit = next((size, unit) for size, unit in _UNITS if size == 1 or _suits(abs(seconds) / size))
    text = f"{abs(seconds) / size:.0f} {unit}"
    return f"{text} ago" if seconds > 0 else f"in {text}"


def _suits(amount: float) -> bool:
    """Return whether a unit is precise enough for this amount of it."""
    return amount > 1.95 or abs(amount - 1) < 0.05


def iso(timestamp_ms: int) -> str:
    """Format a time in UTC, with milliseconds."""
    return as_datetime(timestamp_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def text_of(data: bytes | None, limit: int = 200) -> str:
    """Decode the start of a key or header. Bytes that are not UTF-8 are shown as escapes."""
    data = data or b""
    text = data[: 4 * limit].decode(errors="backslashreplace")
    return text if len(text) <= limit and len(data) <= 4 * limit else text[:limit] + "…"


def client_name(members: str) -> str:
    """Remove the random suffix that the SDK adds to a client's name from one member ID, or from a list of them."""
    return _MEMBER_SUFFIX.sub("", members)


def visible(text: str) -> str:
    """Escape control characters, lone surrogates and direction overrides, which could disguise a text."""
    if text.isprintable():
        return text
    return "".join([c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text])


def url(path: str, /, **query: object) -> str:
    """Build a link. Names and keys can hold any bytes, so they travel in the query. None is left out."""
    pairs = {name: value for name, value in query.items() if value is not None}
    return f"{path}?{urlencode(pairs, quote_via=quote, errors='surrogateescape')}" if pairs else path


def message_url(topic: str, partition: int, offset: int) -> str:
    """Return the address of a message's page."""
    return url("/message", topic=topic, partition=partition, offset=offset)
