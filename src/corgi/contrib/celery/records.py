"""The format of a Kombu message in a Corgi topic.

The record's value is the message's body, unchanged. The task's name, id and printable arguments are headers of their
own, so that traces can search them. The header ``kombu`` has the remaining headers and the properties, as JSON.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

import msgspec
from kombu.utils import json

from corgi.integration import Header

ENVELOPE = "kombu"
CONTENT_TYPE = "content-type"
SEARCHABLE = ("task", "id", "argsrepr", "kwargsrepr")

_decode_json = msgspec.json.Decoder().decode


class Envelope(NamedTuple):
    """A Kombu message.

    Attributes:
        route: The exchange and the routing key that it was published with.
        sent_ms: When it was published, in milliseconds since 1970. A delayed record's timestamp is its due time.
    """

    body: bytes
    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]
    route: Sequence[str] = ("", "")
    sent_ms: int = 0


def encode(envelope: Envelope) -> list[Header]:
    """Return the headers of a message's record."""
    rest = dict(envelope.headers)
    headers: list[Header] = [
        (name, rest.pop(name).encode(errors="backslashreplace")) for name in SEARCHABLE if type(rest.get(name)) is str
    ]
    if envelope.content_type:
        headers.append((CONTENT_TYPE, envelope.content_type.encode()))
    fields = {
        "headers": rest,
        "properties": envelope.properties,
        "encoding": envelope.content_encoding,
        "route": envelope.route,
        "sent": envelope.sent_ms,
    }
    try:
        text = json.dumps(fields, separators=(",", ":"))
    except TypeError:  # Kombu turns every unknown keyword argument into a property, and AMQP ignores those
        fields["properties"] = {name: value for name, value in envelope.properties.items() if _is_json(value)}
        text = json.dumps(fields, separators=(",", ":"))
    headers.append((ENVELOPE, text.encode()))
    return headers


def decode(value: bytes | None, record_headers: Sequence[Header]) -> Envelope:
    """Return the message in a record. Raises ValueError if it has none."""
    found = dict(record_headers)
    text = found.get(ENVELOPE)
    if text is None:
        raise ValueError(f"not a Celery message: it has no header {ENVELOPE!r}")
    try:
        fields = _loads(text)
        headers, properties, encoding = fields["headers"], fields["properties"], fields["encoding"]
        (exchange, routing_key), sent_ms = fields["route"], fields["sent"]
        if not (type(headers) is type(properties) is dict and type(exchange) is type(routing_key) is str):
            raise TypeError("a field has the wrong type")
        if type(sent_ms) is not int or not (encoding is None or type(encoding) is str):
            raise TypeError("a field has the wrong type")
        for name in SEARCHABLE:
            if (header := found.get(name)) is not None:
                headers[name] = header.decode()
        content_type = (found.get(CONTENT_TYPE) or b"").decode() or None
    except (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        raise ValueError(f"not a Celery message: its header {ENVELOPE!r} is invalid: {error!r}") from None
    return Envelope(value or b"", content_type, encoding, headers, properties, (exchange, routing_key), sent_ms)


def due_time(envelope: Envelope) -> datetime | None:
    """Return a task's ETA. One without a time zone is in UTC, as it is for Celery's worker."""
    eta = envelope.headers.get("eta")
    if type(eta) is not str or "task" not in envelope.headers:
        return None
    try:
        due = datetime.fromisoformat(eta)
    except ValueError:
        return None
    return due if due.tzinfo is not None else due.replace(tzinfo=UTC)


def _is_json(value: object) -> bool:
    try:
        json.dumps(value)
    except TypeError:
        return False
    return True


def _loads(text: bytes) -> Any:
    if b'"__type__"' not in text:  # Kombu's marker of dates, decimals and other types that JSON lacks
        try:
            return _decode_json(text)
        except ValueError:  # NaN or a lone surrogate, which only the standard parser accepts
            pass
    return json.loads(text)
