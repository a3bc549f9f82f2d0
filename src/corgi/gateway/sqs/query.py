"""The query protocol of older SDKs: form-encoded requests and XML responses.

Both are converted from and to the members of the JSON protocol. Lists and maps are flattened, under singular names.
"""

import re
from base64 import b64encode
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import parse_qsl

from corgi.gateway.sqs.errors import SqsError
from corgi.gateway.sqs.shapes import Result

FIELDS_MAX = 2_000
NOT_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_SEGMENTS_MAX = 8  # of a parameter's name
_ROOT = '<?xml version="1.0"?><{0} xmlns="http://queue.amazonaws.com/doc/2012-11-05/">{1}</{0}>'

# By their names in the query protocol: the member, and for a map also the name of its keys.
_LISTS = {
    "AttributeName": "AttributeNames",
    "MessageAttributeName": "MessageAttributeNames",
    "MessageSystemAttributeName": "MessageSystemAttributeNames",
    "TagKey": "TagKeys",
    "StringListValue": "StringListValues",
    "BinaryListValue": "BinaryListValues",
    "SendMessageBatchRequestEntry": "Entries",
    "DeleteMessageBatchRequestEntry": "Entries",
    "ChangeMessageVisibilityBatchRequestEntry": "Entries",
}
_MAPS = {
    "Attribute": ("Attributes", "Name"),
    "MessageAttribute": ("MessageAttributes", "Name"),
    "MessageSystemAttribute": ("MessageSystemAttributes", "Name"),
    "Tag": ("Tags", "Key"),
}
_MAP_ELEMENTS = {member: (element, key) for element, (member, key) in _MAPS.items()}
_LIST_ELEMENTS = {
    "QueueUrls": "QueueUrl",
    "queueUrls": "QueueUrl",
    "Messages": "Message",
    "Failed": "BatchResultErrorEntry",
    "Successful": "{}ResultEntry",
    "Results": "{}ResultEntry",
}


def parse_form(form: bytes) -> dict[str, Any]:
    """Return the members of a request, with numbers still as text. Raises SqsError."""
    tree: dict[str, Any] = {}
    for name, value in parse_pairs(form, "utf-8"):
        *path, last = name.split(".", _SEGMENTS_MAX)
        node = tree
        for segment in path:
            if not isinstance(node := node.setdefault(segment, {}), dict):
                raise _malformed(f"{name[:200]!r} conflicts with another parameter")
        node[last] = value
    members = _members(tree)
    if members.get("Action") == "CreateQueue" and "Tags" in members:
        members["tags"] = members.pop("Tags")
    return members


def parse_pairs(form: bytes, encoding: str) -> list[tuple[str, str]]:
    """Return the names and values of a form or a query string. Raises SqsError."""
    try:
        text = form.decode(encoding)
        return parse_qsl(text, keep_blank_values=True, encoding=encoding, errors="strict", max_num_fields=FIELDS_MAX)
    except ValueError as error:
        raise _malformed(str(error)) from None


def _members(tree: dict[str, Any]) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for name, node in tree.items():
        if name in _LISTS:
            members[_LISTS[name]] = _items(node)
        elif name in _MAPS:
            member, key = _MAPS[name]
            entries = _items(node)
            if not all(isinstance(entry, dict) and isinstance(entry.get(key), str) for entry in entries):
                raise _malformed(f"each {name} needs a {key}")
            members[member] = {entry[key]: entry.get("Value", "") for entry in entries}
        elif node != "" or name not in (*_LISTS.values(), *_MAP_ELEMENTS):  # some SDKs send an empty list like that
            members[name] = _members(node) if isinstance(node, dict) else node
    return members


def _items(node: str | dict[str, Any]) -> list[Any]:
    """Return the items in the order of their numbers. A single item needs no number."""
    if isinstance(node, str):
        return [node] if node else []
    numbered = all(number.isdecimal() and len(number) < 10 for number in node)
    items = [node[number] for number in sorted(node, key=int)] if numbered else [node]
    return [_members(item) if isinstance(item, dict) else item for item in items]


def _malformed(reason: str) -> SqsError:
    return SqsError("MalformedQueryString", f"The request is malformed: {reason}.")


def result_xml(action: str, result: Result, request_id: str) -> bytes:
    content = "" if result is None else f"<{action}Result>{''.join(_elements(action, result))}</{action}Result>"
    metadata = f"<ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata>"
    return _ROOT.format(f"{action}Response", content + metadata).encode()


def error_xml(error: SqsError, request_id: str) -> bytes:
    fields = {"Type": "Sender" if error.by_sender else "Receiver", "Code": error.code, "Message": error.message}
    return _ROOT.format("ErrorResponse", "".join(_elements("", {"Error": fields, "RequestId": request_id}))).encode()


def _elements(action: str, members: Mapping[str, Any]) -> Iterator[str]:
    items: list[Any]
    for name, value in members.items():
        if name in _MAP_ELEMENTS:
            element, key = _MAP_ELEMENTS[name]
            items = [{key: one, "Value": item} for one, item in value.items()]
        elif name in _LIST_ELEMENTS:
            element, items = _LIST_ELEMENTS[name].format(action), value
        else:
            element, items = name, [value]
        for item in items:
            content = "".join(_elements(action, item)) if isinstance(item, dict) else _text(item)
            yield f"<{element}>{content}</{element}>"


def _text(value: str | bytes | int) -> str:
    """A carriage return is escaped too, because a parser would otherwise turn it into a line feed."""
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if isinstance(value, int):
        return str(value).lower()
    text = NOT_XML.sub("\ufffd", value)
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;").replace("\r", "&#xD;")
