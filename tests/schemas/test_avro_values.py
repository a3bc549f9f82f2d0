"""Every valid Avro schema is usable, and every valid value is shown without loss."""

import json
from math import inf, nan

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.gateway.schemas.formats import decode
from corgi.gateway.schemas.framing import Schema
from schema_support import avro, framed

ID = "00000000-0000-0000-0000-000000000001"


def decoded(data, *schemas):
    return decode(Schema("AVRO", tuple([("", json.dumps(one)) for one in schemas])), framed(1, data), 10_000)


def shown(data, *schemas):
    found = decoded(data, *schemas)
    assert found.reason == ""
    return json.loads(found.text)


def record(name, *types, **attributes):
    fields = [{"name": f"f{number}", "type": one} for number, one in enumerate(types)]
    return {"type": "record", "name": name, "fields": fields, **attributes}


@pytest.mark.parametrize("kind", ["float", "double"])
@pytest.mark.parametrize(("value", "text"), [(inf, "Infinity"), (-inf, "-Infinity"), (nan, "NaN"), (1.5, 1.5)])
def test_special_numbers_are_not_null(kind, value, text):
    assert shown(avro(kind, value), kind) == text
    nested = record("R", {"type": "map", "values": {"type": "array", "items": ["null", {"type": kind}]}})
    assert shown(avro(nested, {"f0": {"k": [None, value]}}), nested) == {"f0": {"k": [None, text]}}


@pytest.mark.parametrize(
    ("kind", "attributes", "value", "expected"),
    [
        ("long", {"logicalType": "timestamp-millis"}, 2**63 - 1, 2**63 - 1),
        ("long", {"logicalType": "timestamp-micros"}, -(2**63), -(2**63)),
        ("long", {"logicalType": "timestamp-micros"}, -1, "1969-12-31T23:59:59.999999Z"),
        ("long", {"logicalType": "local-timestamp-millis"}, 1, "1970-01-01T00:00:00.001000"),
        ("long", {"logicalType": "timestamp-nanos"}, 5, 5),
        ("int", {"logicalType": "date"}, 1, "1970-01-02"),
        ("int", {"logicalType": "date"}, 2**31 - 1, 2**31 - 1),
        ("int", {"logicalType": "time-millis"}, 61_000, "00:01:01"),
        ("int", {"logicalType": "time-millis"}, -1, -1),
        ("long", {"logicalType": "time-micros"}, 86_400_000_000, 86_400_000_000),
        ("string", {"logicalType": "uuid"}, "", ""),
        ("string", {"logicalType": "timestamp-millis"}, "soon", "soon"),
        ("int", {"logicalType": ["date"]}, 1, 1),
        ("bytes", {"logicalType": "decimal", "precision": 2, "scale": 1}, b"\x04\xd2", "123.4"),
        ("bytes", {"logicalType": "decimal", "precision": 3}, b"\xff", "-1"),
        ("bytes", {"logicalType": "decimal", "precision": 2, "scale": 5}, b"\xff", "/w=="),
        ("bytes", {"logicalType": "decimal"}, b"\xff", "/w=="),
    ],
)
def test_logical_type_falls_back_to_its_underlying_type(kind, attributes, value, expected):
    assert shown(avro(kind, value), {"type": kind, **attributes}) == expected


@pytest.mark.parametrize(
    ("attributes", "data", "expected"),
    [
        ({"logicalType": "uuid"}, (1).to_bytes(16), ID),
        ({"logicalType": "duration"}, b"\1\0\0\0\2\0\0\0\3\0\0\0", {"months": 1, "days": 2, "milliseconds": 3}),
        ({"logicalType": "duration"}, b"\xff", "/w=="),
        ({"logicalType": "decimal", "precision": 2, "scale": 2}, b"\x05", "0.05"),
        ({"logicalType": "decimal", "precision": 9}, b"\xff", "/w=="),
    ],
)  # fmt: skip
def test_logical_types_of_fixed(attributes, data, expected):
    assert shown(data, {"type": "fixed", "name": "F", "size": len(data), **attributes}) == expected


@given(st.sampled_from(["timestamp", "local-timestamp", "time"]), st.integers(-(2**63), 2**63 - 1))
def test_any_long_is_shown(name, value):
    assert shown(avro("long", value), {"type": "long", "logicalType": f"{name}-micros"}) is not None


@pytest.mark.parametrize("default", [0, inf, nan, 10**30, None, "NaN"])
def test_defaults_do_not_matter_for_reading(default):
    schema = {"type": "record", "name": "R", "fields": [{"name": "a", "type": {"type": "double"}, "default": default}]}
    assert shown(avro("double", 1.5), schema) == {"a": 1.5}


def test_names_are_resolved_as_in_the_specification():
    colour = {"type": "enum", "name": "Colour", "symbols": ["grün", "rot"], "default": "none"}
    inner = record("b.Inner", {"type": "enum", "name": "Colour", "symbols": ["x"]}, "Colour", namespace="ignored")
    outer = record("Outer", "Colour", {"type": "Colour"}, inner, "b.Colour", ["null", "Outer"], namespace="a")
    once = {"f0": "grün", "f1": "rot", "f2": {"f0": "x", "f1": "x"}, "f3": "x", "f4": None}
    assert shown(b"\0\2\0\0\0\2" + b"\0\2\0\0\0\0", colour, outer) == once | {"f4": once}


def test_references_may_define_the_same_type():
    shared = record("Shared", "int")
    assert shown(b"\2\4", record("A", shared), record("B", shared), ["A", "B"]) == {"f0": {"f0": 2}}


@pytest.mark.parametrize("data", [b"\1", b"\2"])
def test_unknown_enum_index_is_refused(data):
    assert "does not match" in decoded(data, {"type": "enum", "name": "E", "symbols": ["A"]}).reason
