"""Avro, Protobuf and JSON Schema messages as JSON, and the reasons for those that cannot be decoded."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

from corgi.gateway.schemas.formats import decode
from corgi.gateway.schemas.framing import Schema, schema_id_of
from schema_support import AVRO, JSON, NESTED_AVRO, NESTED_PROTOBUF, PROTOBUF, SCHEMAS, avro, framed, order

ADA = b"\x0a\x03ada"  # Protobuf field 1


@pytest.mark.parametrize(
    ("number", "data", "expected"),
    [
        (AVRO, b"\x06ada\x04", {"who": "ada", "tickets": 2}),
        (NESTED_AVRO, b"\x02a\x02\x02b\x04", {"a": {"who": "a", "tickets": 1}, "b": {"who": "b", "tickets": 2}}),
        (PROTOBUF, b"\x00" + ADA, {"buyer_name": "ada", "tickets": 0}),
        (PROTOBUF, b"\x02\x00" + ADA, {"buyer_name": "ada", "tickets": 0}),
        (PROTOBUF, b"\x04\x02\x00\x08\x01", {"on": True}),
        (
            NESTED_PROTOBUF,
            b"\x00\x0a\x05" + ADA + b"\x12\x02\x08\x01\x1a\x02\x10\x05",
            {"order": {"buyer_name": "ada", "tickets": 0}, "at": "1970-01-01T00:00:01Z", "price": "EAU="},
        ),
        (JSON, b'{\n  "a": [1, "\xc3\xa9"]\n}', {"a": [1, "é"]}),
    ],
)
def test_a_message_becomes_one_line_of_json(number: int, data: bytes, expected: object) -> None:
    found = decode(SCHEMAS[number], framed(number, data), 1000)
    assert (found.reason, found.schema_id) == ("", number)
    assert found.text == json.dumps(expected, separators=(",", ":"), ensure_ascii=False).encode()


@pytest.mark.parametrize(
    ("schema", "value", "text"),
    [
        ("string", "ada", b'"ada"'),
        (["null", "long"], 2**62, b"4611686018427387904"),
        (
            {"type": "long", "logicalType": "timestamp-millis"},
            datetime(2024, 5, 1, tzinfo=UTC),
            b'"2024-05-01T00:00:00Z"',
        ),
        ({"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 2}, Decimal("1.50"), b'"1.50"'),
        ({"type": "map", "values": {"type": "fixed", "name": "F", "size": 1}}, {"a": b"\xff"}, b'{"a":"/w=="}'),
        ({"type": "array", "items": {"type": "enum", "name": "E", "symbols": ["A", "B"]}}, ["B"], b'["B"]'),
    ],
)
def test_avro_types_are_readable(schema: Any, value: object, text: bytes) -> None:
    assert decode(Schema("AVRO", (("", json.dumps(schema)),)), framed(1, avro(schema, value)), 1000).text == text


@pytest.mark.parametrize("schema", ['"bytes"', '{"type": "bytes"}'])
def test_plain_avro_bytes_have_no_length(schema: str) -> None:
    assert decode(Schema("AVRO", (("", schema),)), framed(1, b"\xff"), 1000).text == b'"/w=="'


@pytest.mark.parametrize(
    ("schema", "data", "reason"),
    [
        (SCHEMAS[AVRO], b"\x06a", "does not match"),
        (SCHEMAS[AVRO], b"\x02a\x04xy", "2 bytes are left over"),
        (SCHEMAS[AVRO], order("a" * 1000, 1)[5:], "more than 1000 bytes"),
        (SCHEMAS[PROTOBUF], b"\x02\x0a", "no message type with the indexes [5]"),
        (SCHEMAS[PROTOBUF], b"\x01", "negative"),
        (SCHEMAS[PROTOBUF], b"\xfe\x7f", "levels deep"),
        (SCHEMAS[PROTOBUF], b"\x00\x0a\x09a", "does not match"),
        (SCHEMAS[JSON], b'{"a": ', "does not match"),
        (SCHEMAS[JSON], b'"\xff"', "does not match"),
        (Schema("AVRO", (("", '"\\u001b[2J"'),)), b"", "cannot be used: \\x1b[2J"),
        (Schema("PROTOBUF", (("", 'syntax = "proto3";'),)), b"\x00", "format=serialized"),
        (Schema("XML", ()), b"", "XML is not known"),
    ],
    ids=range(12),
)
def test_a_failure_has_a_reason(schema: Schema, data: bytes, reason: str) -> None:
    found = decode(schema, framed(1, data), 1000)
    assert (found.text, reason in found.reason) == (b"", True), found.reason


@pytest.mark.parametrize("data", [None, b"", b"\0\0\0\1", b"\1\0\0\0\1a", bytes(8), b'{"a": 1}'])
def test_other_bytes_have_no_schema(data: bytes | None) -> None:
    assert schema_id_of(data) == 0
