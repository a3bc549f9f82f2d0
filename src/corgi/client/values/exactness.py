"""A fast test for the values that certainly arrive equal, and so need neither decoding nor a comparison.

The test is compiled from the type, as the methods of a dataclass are, because walking a small value costs several times
as much as encoding it. For ``Order(customer: str, tags: list[str])`` it is:

    type(x) is Order and type(x.customer) is str and type(x.tags) is list and {*map(type, x.tags)} <= {str}

Invariant: it accepts only what the comparison accepts without a supplement. False proves nothing.
"""

import dataclasses
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from inspect import getattr_static
from keyword import iskeyword
from math import isfinite
from types import MemberDescriptorType, NoneType
from typing import Any, get_origin
from uuid import UUID

from msgspec import inspect as types

from corgi.client.values.parts import DEPTH_MAX, is_pydantic_dataclass

Test = Callable[[Any], bool]
_EXACT: dict[type, type] = {
    types.NoneType: NoneType, types.BoolType: bool, types.IntType: int, types.StrType: str, types.BytesType: bytes,
    types.DateType: date, types.TimeDeltaType: timedelta, types.UUIDType: UUID, types.DecimalType: Decimal,
}  # fmt: skip
_COLLECTIONS: dict[type, type] = {
    types.ListType: list, types.VarTupleType: tuple, types.SetType: set, types.FrozenSetType: frozenset,
}  # fmt: skip
_KEYS = (types.StrType, types.IntType, types.UUIDType, types.DateType)
_CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")
_JSON_SCALARS = frozenset((str, int, bool, NoneType))
_UNKNOWN = "False"


def exactness_test(info: types.Type) -> Test:
    """Return the test for the values of a type."""
    return _Compiler().test(info)


class _Compiler:
    """Only the names of fields, which are identifiers, and constants of its own enter the source."""

    def __init__(self) -> None:
        self._names: dict[str, Any] = {"isfinite": isfinite, "is_json": _is_json, "datetime": datetime, "UTC": UTC}
        self._records: dict[int, str] = {}  # the function for each class, or "" while it is being compiled

    def test(self, info: types.Type) -> Test:
        expression = self._expression(info, "x")
        of_record: Test | None = self._names.get(self._records.get(id(info), ""))
        return of_record or self._function(expression)

    def _function(self, expression: str) -> Test:
        test: Test = eval(f"lambda x: {expression}", self._names)  # noqa: S307 - see the class
        return test

    def _expression(self, info: types.Type, x: str) -> str:
        """Return the test of the value that the expression ``x`` names."""
        if any(getattr(info, name, None) is not None for name in _CONSTRAINTS):
            return _UNKNOWN
        if isinstance(info, types.Metadata):
            return self._expression(info.type, x)
        if isinstance(info, types.UnionType):
            return self._union(info, x)
        if isinstance(info, types.DataclassType | types.StructType | types.NamedTupleType):
            return self._record(info, x)
        if isinstance(info, types.CollectionType):
            return f"{self._is(x, _COLLECTIONS[type(info)])} and {self._all(info.item_type, x)}"
        if isinstance(info, types.DictType):
            return self._dict(info, x)
        return self._scalar(info, x)

    def _union(self, info: types.UnionType, x: str) -> str:
        """An integer is not exact as a float here, since a member such as ``Literal[-1]`` would have to read it."""
        tests = [self._expression(one, x) for one in info.types if one != types.FloatType()]
        if len(tests) < len(info.types):
            tests.append(f"type({x}) is float and isfinite({x})")
        return f"({' or '.join(tests)})"

    def _scalar(self, info: types.Type, x: str) -> str:
        match info:
            case types.AnyType():
                return f"is_json({x})"
            case types.FloatType():
                return f"(isfinite({x}) if type({x}) is float else type({x}) is int and abs({x}) < 2**53)"
            case types.DateTimeType():
                return f"type({x}) is datetime and ({x}.tzinfo is None or {x}.tzinfo is UTC)"
            case types.EnumType():
                return self._is(x, info.cls)
            case types.LiteralType():
                return f"type({x}) is str and {x} in {self._name(frozenset(info.values))}"
            case _:
                return self._is(x, _EXACT[type(info)]) if type(info) in _EXACT else _UNKNOWN

    def _dict(self, info: types.DictType, x: str) -> str:
        keys = types.StrType() if isinstance(info.key_type, types.AnyType) else info.key_type
        if not isinstance(keys, _KEYS):
            return _UNKNOWN
        return f"type({x}) is dict and {self._all(keys, x)} and {self._all(info.value_type, f'{x}.values()')}"

    def _record(self, info: types.DataclassType | types.StructType | types.NamedTupleType, x: str) -> str:
        if id(info) not in self._records:
            self._records[id(info)] = ""
            cls = get_origin(info.cls) or info.cls
            names = [field.name for field in info.fields]
            if _only_stores(cls, names) and not any(map(iskeyword, names)):
                fields = [self._expression(field.type, f"x.{field.name}") for field in info.fields]
                body = " and ".join([self._is("x", cls), *fields])
                self._records[id(info)] = self._name(self._function(body))
        return f"{name}({x})" if (name := self._records[id(info)]) else _UNKNOWN

    def _all(self, info: types.Type, items: str) -> str:
        if type(info) in _EXACT and info == type(info)():
            return f"{self._name(frozenset([_EXACT[type(info)]]).issuperset)}(map(type, {items}))"
        return f"all(map({self._name(self.test(info))}, {items}))"

    def _is(self, x: str, cls: type) -> str:
        return f"type({x}) is {self._name(cls)}"

    def _name(self, constant: object) -> str:
        self._names[name := f"_{len(self._names)}"] = constant
        return name


def _only_stores(cls: type, fields: list[str]) -> bool:
    """Return whether decoding runs none of a class's own code, such as a validator or the attributes of an ORM."""
    if hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_attrs__") or is_pydantic_dataclass(cls):
        return False
    attributes = [getattr_static(cls, name, None) for name in fields] if dataclasses.is_dataclass(cls) else []
    return all(isinstance(one, MemberDescriptorType) or not hasattr(one, "__set__") for one in attributes)


def _is_json(value: Any, depth: int = DEPTH_MAX // 2) -> bool:
    kind = type(value)
    if kind is dict:
        if not {str}.issuperset(map(type, value)):
            return False
        value = value.values()
    elif kind is not list:
        return kind in _JSON_SCALARS or (kind is float and isfinite(value))
    for item in value:  # noqa: SIM110 - a generator would take twice as long
        if type(item) not in _JSON_SCALARS and not (depth and _is_json(item, depth - 1)):
            return False
    return True
