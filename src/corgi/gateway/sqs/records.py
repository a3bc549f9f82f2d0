"""SQS messages as Corgi messages: the body is the value, the message group the key, and each attribute a header.

A message from another producer needs none of the headers below. Its text headers become String attributes, and the
others Binary ones.
"""

import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from hashlib import blake2b, md5
from struct import pack
from typing import Any

from corgi import Leased, Message
from corgi.base.jobs import dead_letters
from corgi.base.jobs.origin_headers import DEDUP_ID
from corgi.gateway.sqs.errors import SqsError, invalid
from corgi.gateway.sqs.query import NOT_XML
from corgi.gateway.sqs.queues import ACCOUNT, Call, Queue
from corgi.gateway.sqs.shapes import AttributeValue
from corgi.integration import Header

OWN = "corgi-"  # headers with this prefix are not attributes
TYPE = "corgi-sqs-type-"  # followed by the name of an attribute whose type is not String
MESSAGE_ID = "corgi-sqs-id"  # of a delayed message, whose offset is not known when it is sent
TRACE = "corgi-sqs-trace"  # the system attribute AWSTraceHeader
ENCODING = "corgi-encoding"  # an attribute that marks a body in Base64
ATTRIBUTES_MAX = 10
_NAME = re.compile(r"(?!aws\.|amazon\.|corgi-)(?=.{1,256}\Z)[\w-]+(\.[\w-]+)*", re.ASCII | re.IGNORECASE)
_TYPE = re.compile(r"(String|Number|Binary)(\.[^\x00-\x1f\ufffe\uffff]{1,249})?")
_NUMBER = re.compile(r"[+-]?(\d{1,200}(\.\d{0,200})?|\.\d{1,200})([eE][+-]?\d{1,3})?", re.ASCII)
_ORIGIN = re.compile(rb"(.*)/(\d{1,19})/(\d{1,19})")
_SCOPE = re.compile(r"\A[0-9a-f]{32} ")
_TRACE_HEADER = re.compile(r"[ -~]{1,1024}")
_PLAIN = bytes([9, 10, 13, *range(32, 128)])

Attributes = dict[str, tuple[str, bytes]]  # the type and the value, by name


def digest(data: bytes) -> str:
    return md5(data, usedforsecurity=False).hexdigest()


def digest_of_attributes(attributes: Attributes) -> str:
    """Return the MD5 sum that the SQS Developer Guide defines under "Amazon SQS message metadata"."""

    def sized(data: bytes) -> bytes:
        return pack(">I", len(data)) + data

    parts = [
        sized(name.encode()) + sized(kind.encode()) + (b"\2" if kind.startswith("Binary") else b"\1") + sized(value)
        for name, (kind, value) in sorted(attributes.items())
    ]
    return digest(b"".join(parts))


def text_of(data: bytes) -> str | None:
    """Return these bytes as text, or None if SQS does not allow them in a body."""
    if not data.translate(None, _PLAIN):
        return data.decode()
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return None
    return None if NOT_XML.search(text) else text


def uuid_of(data: bytes) -> str:
    """Return a hash in the form of a random UUID."""
    text = blake2b(data, digest_size=16).hexdigest()
    return f"{text[:8]}-{text[8:12]}-4{text[13:16]}-8{text[17:20]}-{text[20:]}"


def stored_id(topic: str, partition: int, offset: int, mark: bytes | int) -> str:
    """Return the MessageId of a position. ``mark`` is the message's deduplication ID, or else its timestamp."""
    return uuid_of(f"{topic}/{partition}/{offset}/{mark!r}".encode())


def without_scope(dedup_id: str) -> str:
    """Remove the hash of the message group from a deduplication ID. An ID from the SDK may contain other spaces."""
    return _SCOPE.sub("", dedup_id)


def sequence_number(offset: int) -> str:
    """Return a number of fixed width, so that it also sorts as text."""
    return str(10**19 + offset)


# -- sending ----------------------------------------------------------------------------------------------------------


def checked_attributes(given: Mapping[str, AttributeValue]) -> Attributes:
    """Validate the attributes of a new message. Raises SqsError."""
    if len(given) > ATTRIBUTES_MAX:
        raise invalid(f"A message can have at most {ATTRIBUTES_MAX} attributes, not {len(given)}.")
    for name in given:
        if not _NAME.fullmatch(name):
            rule = "1 to 256 letters, digits, hyphens, underscores and single inner periods"
            raise invalid(f"The attribute name {name[:300]!r} must have {rule}, and no prefix AWS., Amazon. or {OWN}.")
    return {name: (value.data_type, _checked_value(name, value)) for name, value in given.items()}


def checked_system_attributes(given: Mapping[str, AttributeValue]) -> Attributes:
    if given.keys() != {"AWSTraceHeader"} or given["AWSTraceHeader"].data_type != "String":
        raise invalid("The only system attribute that can be sent is AWSTraceHeader, of type String.")
    return checked_attributes(given)


def trace_headers(http_header: str) -> list[Header]:
    """Return the headers that store an ``X-Amzn-Trace-Id``. A malformed one is ignored, since proxies set it too."""
    return [(TRACE, http_header.encode())] if _TRACE_HEADER.fullmatch(http_header) else []


def _checked_value(name: str, value: AttributeValue) -> bytes:
    kind, text, data = value.data_type, value.string_value, value.binary_value
    if not _TYPE.fullmatch(kind):
        raise invalid(f"The type of the attribute {name!r} must be String, Number or Binary, with an optional .label.")
    if value.string_list_values or value.binary_list_values:
        raise SqsError("UnsupportedOperation", f"The attribute {name!r} has a list of values, which SQS reserves.")
    data, other = (data, text) if kind.startswith("Binary") else ((text or "").encode(), data)
    if not data or other:
        raise invalid(f"The attribute {name!r} must have one value of type {kind}, which is not empty.")
    if kind.startswith("Number") and not _NUMBER.fullmatch(text or ""):
        raise invalid(f"The value of the attribute {name!r} is not a number.")
    if text and NOT_XML.search(text):
        raise invalid(f"The value of the attribute {name!r} contains a character that XML does not allow.")
    return data


def headers_of(attributes: Attributes) -> list[Header]:
    headers: list[Header] = [(name, value) for name, (_, value) in attributes.items()]
    return headers + [(TYPE + name, kind.encode()) for name, (kind, _) in attributes.items() if kind != "String"]


# -- receiving --------------------------------------------------------------------------------------------------------


class Reader:
    """Builds the messages of one ReceiveMessage response, with the attributes that the request names."""

    def __init__(self, call: Call, queue: Queue, system: Sequence[str], names: Sequence[str], now_ms: int) -> None:
        self._call = call
        self._fifo = queue.fifo
        self._system = frozenset(system)
        self._names = frozenset(names)
        self._prefixes = tuple(["" if name == "All" else name[:-2] for name in names if _is_pattern(name)])
        self._now_ms = now_ms

    def message(self, leased: Leased) -> dict[str, Any]:
        message, headers = leased.message, dict(leased.message.headers)
        value = message.value or b""
        attributes = self._attributes(headers) if self._names and headers else {}
        if (body := text_of(value)) is None:
            value = b64encode(value)
            body, attributes[ENCODING] = value.decode(), ("String", b"base64")
        result: dict[str, Any] = {
            "MessageId": message_id(message, headers),
            "ReceiptHandle": leased.receipt,
            "MD5OfBody": digest(value),
            "Body": body,
        }
        if self._system and (system := self._system_attributes(leased, headers)):
            result["Attributes"] = system
        if attributes:
            result["MD5OfMessageAttributes"] = digest_of_attributes(attributes)
            result["MessageAttributes"] = {name: _value_member(*one) for name, one in attributes.items()}
        return result

    def _attributes(self, headers: Mapping[str, bytes | None]) -> Attributes:
        found: Attributes = {}
        for name, value in headers.items():
            if value and (name in self._names or name.startswith(self._prefixes)) and _NAME.fullmatch(name):
                kind = _lenient(headers.get(TYPE + name))
                kind = kind if _TYPE.fullmatch(kind) else "String"
                found[name] = kind if kind.startswith("Binary") or text_of(value) else "Binary", value
        return found

    def _system_attributes(self, leased: Leased, headers: Mapping[str, bytes | None]) -> dict[str, str]:
        """The time of the first receive is not stored, so a later receive reports its lower bound."""
        message, source = leased.message, _lenient(headers.get(dead_letters.TOPIC))
        found = {
            "SenderId": ACCOUNT,
            "SentTimestamp": str(message.timestamp),
            "ApproximateReceiveCount": str(leased.attempt),
            "ApproximateFirstReceiveTimestamp": str(self._now_ms if leased.attempt == 1 else message.timestamp),
            "MessageGroupId": _lenient(message.key),
            "AWSTraceHeader": _lenient(headers.get(TRACE)),
            "DeadLetterQueueSourceArn": source and self._call.arn_of(source),
        }
        if self._fifo:
            found["SequenceNumber"] = sequence_number(message.offset)
            found["MessageDeduplicationId"] = without_scope(_lenient(headers.get(DEDUP_ID)))
        everything = "All" in self._system
        return {name: value for name, value in found.items() if value and (everything or name in self._system)}


def message_id(message: Message[bytes], headers: Mapping[str, bytes | None]) -> str:
    """Return the ID that the sender received. A dead letter keeps that of its original."""
    if MESSAGE_ID in headers:
        return _lenient(headers[MESSAGE_ID])
    mark = headers.get(DEDUP_ID) or message.timestamp
    if dead_letters.TOPIC in headers and (origin := _ORIGIN.fullmatch(dead_letters.first_origin(headers))):
        return stored_id(_lenient(origin[1]), int(origin[2]), int(origin[3]), mark)
    return stored_id(message.topic, message.partition, message.offset, mark)


def _is_pattern(name: str) -> bool:
    return name in ("All", "*") or name.endswith(".*")


def _value_member(kind: str, value: bytes) -> dict[str, Any]:
    if kind.startswith("Binary"):
        return {"BinaryValue": value, "DataType": kind}
    return {"StringValue": value.decode(), "DataType": kind}


def _lenient(data: bytes | None) -> str:
    return data.decode(errors="replace") if data else ""
