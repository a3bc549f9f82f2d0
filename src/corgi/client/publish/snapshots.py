"""Copies of the items that ``publish_many`` collects from a generator, which may reuse a buffer or a message."""

from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.arguments import header_list
from corgi.client.messages import Message


def snapshot(item: Any) -> Any:
    """Return an equal item that shares nothing mutable with this one. An invalid item stays invalid."""
    if isinstance(item, tuple) and len(item) == 2:
        key, value = item
        return item if type(key) is bytes and type(value) is bytes else (_copied(key), _copied(value))
    if not isinstance(item, Message):
        return _copied(item)
    headers: Any
    try:
        headers = header_list(item.headers) if item.headers else ()
    except CorgiError:
        headers = item.headers
    key, value = _copied(item.key), _copied(item.value)
    return Message(item.topic, item.partition, item.offset, item.timestamp, key, value, headers)


def _copied(field: Any) -> Any:
    return bytes(field) if isinstance(field, (bytearray, memoryview)) else field
