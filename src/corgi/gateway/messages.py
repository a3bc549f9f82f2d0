"""The JSON form of messages. Bytes appear as text if they are UTF-8, and otherwise in a ``_base64`` field."""

import base64
from typing import Any

import msgspec

from corgi import Message


class StoredMessage(msgspec.Struct, omit_defaults=True, kw_only=True, gc=False):
    """A message.

    Attributes:
        topic: The topic.
        partition: The partition.
        offset: The position in the partition.
        timestamp: Milliseconds since 1970, set by the producer.
        key: The key, if it is UTF-8 text.
        key_base64: The key, if it is not.
        value: The value, if it is UTF-8 text. A tombstone has neither value field.
        value_base64: The value, if it is not.
        headers: The headers with UTF-8 values. If a name is repeated, its last value counts.
        headers_base64: The other headers.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: str | None = None
    key_base64: str | None = None
    value: str | None = None
    value_base64: str | None = None
    headers: dict[str, str | None] | None = None
    headers_base64: dict[str, str] | None = None


def to_json[M: StoredMessage](message: Message[bytes], kind: type[M], **more: Any) -> M:
    """Convert a message to ``kind``, whose own fields are given in ``more``."""
    found = kind(
        topic=message.topic, partition=message.partition, offset=message.offset, timestamp=message.timestamp, **more
    )
    found.key, found.key_base64 = text_or_base64(message.key)
    found.value, found.value_base64 = text_or_base64(message.value)
    if message.headers:
        both = {name: text_or_base64(value) for name, value in message.headers}
        found.headers = {name: text for name, (text, binary) in both.items() if binary is None} or None
        found.headers_base64 = {name: binary for name, (_, binary) in both.items() if binary is not None} or None
    return found


def text_or_base64(data: bytes | None) -> tuple[str | None, str | None]:
    if data is None:
        return None, None
    try:
        return data.decode(), None
    except UnicodeDecodeError:
        return None, base64.b64encode(data).decode()
