"""Avro schemas reduced to what reading needs, and the display of values that JSON or Python cannot represent.

fastavro refuses some valid schemas for their defaults, names or logical types, none of which affects the encoding. It
therefore gets only the structure. A value outside the range of its logical type is shown as its underlying type, and an
invalid logical type is ignored, as the Avro specification requires.
"""

import math
import struct
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from fastavro.read import LOGICAL_READERS

Node = Mapping[str, Any]
Converter = Callable[[Any, Node], object]

_PRIMITIVES = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
_RECORDS = ("record", "error")
_NAMED = (*_RECORDS, "enum", "fixed")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LOCAL_EPOCH = _EPOCH.replace(tzinfo=None)
_DURATION = struct.Struct("<III")
_UUID_BYTES = 16
_PREFIX = "corgi-"  # of our logical types, which leave those of fastavro as they are


def readable_schema(schemas: Iterable[Any]) -> Any:
    """Return the last schema in a form for fastavro. The earlier ones define the types that it refers to."""
    reducer = _Reducer()
    *_, last = [reducer.declare(schema, "") for schema in schemas]
    return reducer.reduce(last, "")


class _Reducer:
    """Resolves names, and defines each record at its first use under a generated name."""

    def __init__(self) -> None:
        self._declared: dict[str, Node] = {}
        self._records: dict[str, str] = {}
        self._names = 0

    def declare(self, schema: Any, namespace: str) -> Any:
        """Record the named types in a schema, and return it."""
        parts = schema if isinstance(schema, list) else []
        if isinstance(schema, dict):
            if schema["type"] in _NAMED:
                name = _full_name(schema, namespace)
                self._declared[name], namespace = schema, name.rpartition(".")[0]
            parts = _parts(schema)
        for part in parts:
            self.declare(part, namespace)
        return schema

    def reduce(self, schema: Any, namespace: str) -> Any:
        if isinstance(schema, list):
            return [self.reduce(one, namespace) for one in schema]
        node = {"type": schema} if isinstance(schema, str) else schema
        kind = node["type"]
        if not isinstance(kind, str):
            return self.reduce(kind, namespace)
        if kind in _PRIMITIVES:
            return _displayed({"type": kind}, node)
        if isinstance(schema, str) or kind not in (*_NAMED, "array", "map"):
            name = self._resolved(kind, namespace)
            return self._named(name, self._declared[name])
        if kind in _NAMED:
            return self._named(_full_name(node, namespace), node)
        key = "items" if kind == "array" else "values"
        return {"type": kind, key: self.reduce(node[key], namespace)}

    def _resolved(self, name: str, namespace: str) -> str:
        """Return the full name for a reference. Like Avro's Java library, fall back to the null namespace."""
        for candidate in (name.removeprefix("."),) if "." in name else (f"{namespace}.{name}", name):
            if candidate in self._declared:
                return candidate
        raise ValueError(name)

    def _named(self, name: str, node: Node) -> Any:
        if node["type"] == "enum":  # encoded as the index of its symbol
            return {"type": "int", "logicalType": f"{_PREFIX}enum", "labels": node["symbols"]}
        if name in self._records:
            return self._records[name]
        self._names += 1
        generated = f"Type{self._names}"
        if node["type"] == "fixed":
            return _displayed({"type": "fixed", "name": generated, "size": node["size"]}, node)
        self._records[name], namespace = generated, name.rpartition(".")[0]
        fields = [{"name": one["name"], "type": self.reduce(one["type"], namespace)} for one in node.get("fields", ())]
        return {"type": "record", "name": generated, "fields": fields}


def _full_name(node: Node, namespace: str) -> str:
    name: str = node["name"]
    if node.get("namespace") is not None:
        namespace = node["namespace"]
    return (name if "." in name else f"{namespace}.{name}").removeprefix(".")


def _parts(node: Node) -> list[Any]:
    """Return the schemas directly inside another."""
    kind = node["type"]
    if kind in _RECORDS:
        return [field["type"] for field in node.get("fields", ())]
    return [node["items"] if kind == "array" else node["values"] if kind == "map" else kind]


def _displayed(reduced: dict[str, Any], node: Node) -> Any:
    """Return a primitive or fixed type with the logical type that displays it, if it needs one."""
    kind = reduced["type"]
    logical = "number" if kind in ("float", "double") else str(node.get("logicalType"))
    if (kind, logical) not in _CONVERTERS or (logical == "decimal" and not _is_decimal(node)):
        return reduced if kind == "fixed" else kind
    return {**reduced, "logicalType": _PREFIX + logical, "scale": node.get("scale", 0)}


def _is_decimal(node: Node) -> bool:
    precision, scale = node.get("precision"), node.get("scale", 0)
    if not (isinstance(precision, int) and isinstance(scale, int) and 0 <= scale <= precision and precision):
        return False
    return node["type"] != "fixed" or bool(precision <= math.log10(2) * (8 * node["size"] - 1))


def _number(value: float, _: Node) -> object:
    """Return the values that JSON lacks as the strings of Protobuf's JSON mapping."""
    if math.isfinite(value):
        return value
    return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"


def _decimal(data: bytes, node: Node) -> Decimal:
    return Decimal(f"{int.from_bytes(data, signed=True)}e-{node['scale']}")


def _time(microseconds: int) -> time:
    moment = _LOCAL_EPOCH + timedelta(microseconds=microseconds)
    if moment.date() != _LOCAL_EPOCH.date():
        raise ValueError("not a time of day")
    return moment.time()


def _duration(data: bytes, _: Node) -> object:
    if len(data) != _DURATION.size:
        return data
    return dict(zip(("months", "days", "milliseconds"), _DURATION.unpack(data), strict=True))


def _symbol(index: int, node: Node, _reader_schema: object) -> object:
    if not 0 <= index < len(node["labels"]):
        raise ValueError(f"an enum has no symbol with the index {index}")
    return node["labels"][index]


def _or_underlying(convert: Converter) -> Callable[[Any, Node, object], object]:
    def read(value: object, node: Node, _reader_schema: object) -> object:
        try:
            return convert(value, node)
        except OverflowError, ValueError:
            return value

    return read


_CONVERTERS: dict[tuple[str, str], Converter] = {
    ("float", "number"): _number,
    ("double", "number"): _number,
    ("bytes", "decimal"): _decimal,
    ("fixed", "decimal"): _decimal,
    ("fixed", "duration"): _duration,
    ("fixed", "uuid"): lambda data, _: UUID(bytes=data) if len(data) == _UUID_BYTES else data,
    ("int", "date"): lambda days, _: date.fromordinal(_EPOCH.toordinal() + days),
    ("int", "time-millis"): lambda value, _: _time(value * 1000),
    ("long", "time-micros"): lambda value, _: _time(value),
    ("long", "timestamp-millis"): lambda value, _: _EPOCH + timedelta(milliseconds=value),
    ("long", "timestamp-micros"): lambda value, _: _EPOCH + timedelta(microseconds=value),
    ("long", "local-timestamp-millis"): lambda value, _: _LOCAL_EPOCH + timedelta(milliseconds=value),
    ("long", "local-timestamp-micros"): lambda value, _: _LOCAL_EPOCH + timedelta(microseconds=value),
}
_READERS: dict[str, Any] = {
    f"int-{_PREFIX}enum": _symbol,
    **{f"{kind}-{_PREFIX}{logical}": _or_underlying(convert) for (kind, logical), convert in _CONVERTERS.items()},
}
LOGICAL_READERS.update(_READERS)
