"""Pydantic's dataclasses and attrs classes with converters, which their own libraries build."""

import json
from dataclasses import field
from datetime import date
from decimal import Decimal
from typing import Annotated, NamedTuple, TypedDict

import attrs
import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field

from corgi import CorgiError
from corgi.client.codecs import codec_for


@pydantic.dataclasses.dataclass(config={"strict": True})
class Order:
    cents: int = Field(gt=0)
    coupons: list[str] = Field(default_factory=list)
    email: Annotated[str, AfterValidator(str.lower)] = ""
    limit: int = Field(0, gt=0)
    data: bytes = b""


@attrs.frozen(cache_hash=True)
class Invoice:
    cents: int = attrs.field(validator=attrs.validators.gt(0))
    rate: Decimal = attrs.field(default="2", converter=Decimal)
    email: str = attrs.field(default="", converter=str.lower)


@attrs.define
class Parsed:
    body: dict[str, int] = attrs.field(converter=json.loads)
    cents: int = attrs.field(default=2, converter=lambda euros: euros * 100)


@pydantic.dataclasses.dataclass
class Split:
    tags: Annotated[list[str], BeforeValidator(lambda text: text.split(","))]
    coupons: list[str] = Field(default_factory=list)


@pydantic.dataclasses.dataclass
class Counted:
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]
    seen: int = field(default=0, init=False)


@attrs.define
class Answer:
    """Each converter would change its own result once, and then no more."""

    agrees: bool = attrs.field(default="no", converter=lambda text: text == "yes")
    euros: int = attrs.field(default=0, converter=lambda cents: cents // 100)
    user: int | None = attrs.field(default=None, converter=lambda user: user["id"] if isinstance(user, dict) else None)


@pydantic.dataclasses.dataclass
class Address:
    country: Annotated[str, BeforeValidator(lambda code: {"DE": "Germany"}.get(code, "unknown"))]


@attrs.define
class Untyped:
    rate = attrs.field(converter=Decimal)


@attrs.define
class Tree[T]:
    item: T
    children: tuple[Tree[T], ...] = attrs.field(factory=list, converter=tuple)


@attrs.define
class Calendar(Tree[date]): ...


class Pair(NamedTuple):
    number: int
    invoice: Invoice


class Sale(msgspec.Struct, tag=True, rename="upper"):
    item: Order


class Bill(msgspec.Struct, tag=True, rename="upper"):
    item: Invoice


class Row(msgspec.Struct, tag=True, array_like=True):
    item: Invoice


class Form(TypedDict):
    item: Invoice | None


def decoded(annotation, text):
    return codec_for(annotation, "json").decode(text.encode())


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (Order, '{"cents": 3, "email": "A@B", "removed": 1}', Order(3, email="a@b")),
        (Invoice, '{"cents": 3, "email": "A@B"}', Invoice(3, email="a@b")),
        (Invoice, '{"cents": 3, "rate": 0.12345678901234567890123}', Invoice(3, "0.12345678901234567890123")),
        (Parsed, '{"body": {"a": 1}}', Parsed('{"a": 1}')),
        (Untyped, '{"rate": "2"}', Untyped(2)),
        (Split, '{"tags": ["a", "b"]}', Split("a,b")),
        (frozenset[Invoice], '[{"cents": 3}]', frozenset([Invoice(3)])),
        (dict[int, Pair], '{"7": [1, {"cents": 3}]}', {7: Pair(1, Invoice(3))}),
        (tuple[int, Annotated[Invoice, msgspec.Meta(title="a")]], '[1, {"cents": 3}]', (1, Invoice(3))),
        (Sale | Bill, '{"type": "Bill", "ITEM": {"cents": 3}}', Bill(Invoice(3))),
        (Row, '["Row", {"cents": 3}]', Row(Invoice(3))),
        (list[Form], '[{"item": null}, {"item": {"cents": 3}}]', [{"item": None}, {"item": Invoice(3)}]),
        (Tree[Decimal], '{"item": "1", "children": [{"item": "2"}]}', Tree(Decimal(1), [Tree(Decimal(2))])),
        (Calendar, '{"item": "2027-01-01"}', Calendar(date(2027, 1, 1))),
    ],
)
def test_record_is_as_its_library_builds_it(annotation, text, expected):
    assert repr(decoded(annotation, text)) == repr(expected)


def counted():
    record = Counted(3)
    record.seen = 5
    return record


@pytest.mark.parametrize("module", [msgspec.json, msgspec.msgpack])
@pytest.mark.parametrize(
    "value",
    [
        *(Order(3, data=b"\xff"), Parsed('{"a": 1}', 3), Split("a,b"), counted()),
        *(Answer(agrees="yes"), Answer(euros=500), Answer(user={"id": 7}), Address("DE")),
    ],
)
def test_stored_fields_are_not_converted_again(value, module):
    codec, stored = codec_for(type(value), "json" if module is msgspec.json else "msgpack"), module.encode(value)
    assert (codec.encode(value), codec.decode(stored)) == (stored, value)


@pytest.mark.parametrize(
    ("annotation", "text", "problem"),
    [
        (Order, '{"cents": 0}', "greater than 0"),
        (Order, "{}", "Field required"),
        (Invoice, '{"cents": 0}', "must be > 0"),
        (Parsed, "{}", "missing required field `body`"),
        (Bill, '{"ITEM": {"cents": "3"}}', "Expected `int`, got `str` - at `$.ITEM.cents`"),
        (list[Order], "[3]", "Expected `object`, got `int`"),
    ],
)
def test_invalid_record_is_refused(annotation, text, problem):
    with pytest.raises(CorgiError) as caught:
        decoded(annotation, text)
    assert (caught.value.code, problem in caught.value.message) == ("codec", True), caught.value


def test_writer_refuses_what_the_reader_would():
    order = Order(3)
    order.cents = 0
    with pytest.raises(CorgiError, match="greater than 0"):
        codec_for(Order, "json").encode(order)


def test_default_that_msgspec_cannot_describe_is_refused():
    cls = attrs.make_class("Own", {"copy": attrs.field(default=attrs.Factory(repr, takes_self=True))})
    with pytest.raises(CorgiError, match="takes_self"):
        codec_for(cls, "json")
