"""Which values a typed codec refuses, and what it carries beside the encoding."""

import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum, StrEnum
from functools import partial, reduce
from pathlib import Path
from threading import Lock
from typing import Annotated, Any, Literal, NamedTuple, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pytest
import sqlalchemy as sa
from pydantic import (
    AliasChoices,
    BaseModel,
    Field,
    HttpUrl,
    Json,
    PrivateAttr,
    SecretStr,
    computed_field,
    field_validator,
)
from sqlalchemy import orm

from corgi import Codec, CorgiError
from corgi.client.codecs import codec_for, encode_sent
from corgi.client.value_types import ValueType
from corgi.client.values.supplements import supplement_of, supplemented

T = TypeVar("T")
BERLIN, PARIS = ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/Paris")
NOON = datetime(2027, 3, 27, 12, tzinfo=BERLIN)
CYCLE: dict[str, Any] = {}
CYCLE["parent"] = CYCLE


class Change(BaseModel):
    name: str | None = None
    blocked: bool = False
    at: datetime | None = None


class Cleanup(BaseModel):
    dry_run: bool = Field(False, serialization_alias="dryRun")
    tenant: str = Field("all", exclude=True)
    token: SecretStr | None = None


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def from_euros(cls, value):
        return value * 100


class Charge(BaseModel):
    cents: int


class Refund(BaseModel):
    cents: int


class Booking(BaseModel):
    entries: list[Charge | Refund]


class Private(BaseModel):
    _owner: str = "all"
    _lock: Any = PrivateAttr(default_factory=Lock)


class Line(BaseModel):
    cents: int

    @computed_field
    @property
    def euros(self) -> float:
        return self.cents / 100


class StrictLine(Line, extra="forbid"): ...


class OpenLine(Line, extra="allow"): ...


class Hook(BaseModel):
    body: Json[dict[str, int]]


class Page[T](BaseModel):
    item: T


@dataclass
class Mail:
    to: str


@dataclass
class Invoice(Mail):
    pdf: str = ""


@dataclass
class Doubled:
    number: int = field(compare=False)

    def __post_init__(self):
        self.number *= 2


@dataclass
class Cart:
    def __post_init__(self):
        self.items, self.lock, self.links = [], Lock(), [self, self.holding]

    def holding(self, item):
        self.items.append(item)
        return self


@dataclass
class Box[T]:
    item: T


@attrs.define
class Export:
    _owner: str = "all"


class Point(NamedTuple):
    at: datetime


class Email(str):
    __slots__ = ()


class Color(StrEnum):
    RED = "red"


class Size(Enum):
    SMALL = "s"


class Defaults(BaseModel, use_enum_values=True):  # Pydantic does not validate them
    size: Size = Size.SMALL
    folder: Path = "reports"


class ScaledDefault(Price):
    cents: int = 3


class Patch(BaseModel):
    name: str = None
    age: int = Field(None, gt=0)
    note: str | None = None
    kind: Literal["patch"] = "patch"


class Trimmed(BaseModel):
    name: str | None = None

    @field_validator("name")
    @classmethod
    def trimmed(cls, value):
        return value.strip()


class Patches(BaseModel):
    by_id: dict[int, list[Patch]]
    last: Patch = Patch()


class Site(BaseModel):
    url: HttpUrl = "https://example.com"
    wait: timedelta = 5
    tags: list[str] = ()


class Attributes(dict):
    __getattr__ = dict.get


class StrictAttributes(dict):
    __getattr__ = dict.__getitem__


Keyword = msgspec.defstruct("Keyword", [("from", int)])


class Seasonal(tzinfo):
    def utcoffset(self, time):
        return None if time is None else timedelta(hours=time.month // 6)


def owned():
    model = Private()
    model._owner = "ada"
    return model


def arrived(annotation, value, format_="json"):
    codec = codec_for(annotation, format_)
    return codec.decode(codec.encode(value))


def refusal_of(encode, value):
    with pytest.raises(CorgiError) as caught:
        encode(value)
    assert caught.value.code == "codec"
    return str(caught.value)


@pytest.mark.parametrize(
    ("annotation", "value", "problem", "remedy"),
    [
        (Cleanup, Cleanup(dry_run=True), "`$.dry_run` would arrive with another value", "same alias"),
        (Cleanup, Cleanup(tenant="ada"), "`$.tenant`", "excluded"),
        (Cleanup, Cleanup(token="t0ken"), "`$.token` is a secret", "a queue would show it"),
        (Price, Price(cents=3), "`$.cents`", "validator"),
        (Patch, Patch.model_construct(name=None), "valid string", ""),
        (float | Literal[-1], 5, "Invalid enum value", ""),
        (dict, {"wait": np.timedelta64(5, "ns")}, "`$.wait` cannot be encoded", ""),
        (Doubled, Doubled(1), "`$.number`", "__post_init__"),
        (Cart, Cart().holding("fig"), "`$.items` is not a field", "declare it as a field"),
        (Booking, Booking(entries=[Refund(cents=5)]), "`$.entries[0]` would arrive as Charge", "Literal"),
        (Private, owned(), "`$._owner`", "private"),
        (Export, Export("ada"), "`$._owner`", "private"),
        (list[Mail], [Invoice("ada")], "`$[0]` would arrive as Mail instead of Invoice", "exact type"),
        (T, Mail("ada"), "`$` would arrive as dict instead of Mail", "returns=TYPE"),
        (dict, {"a": Decimal(1)}, "`$.a` would arrive as str", "exact type"),
        (dict, {7: 1}, "keys of another type", "dict[int, str]"),
        (list, [Point(NOON)], "`$[0]` would arrive as list", "exact type"),
        (float | None, math.inf, "is not a finite number", "use None"),
        (float, 2**60 + 1, "would arrive as float", ""),
        (Mail, Mail(Decimal(1)), "`$.to` would arrive as str", ""),
        (datetime, NOON.replace(tzinfo=Seasonal()), "would lose its time zone", "ZoneInfo"),
        (set[datetime], {NOON, datetime(2027, 1, 1, tzinfo=PARIS)}, "would lose its time zone", "use a list"),
        (Any, CYCLE, "`$.parent.parent", "flatten"),
        (Any, reduce(lambda inner, _: [inner], range(201), 1), "more than 200 levels", "flatten"),
        (Box[SecretStr], Box(SecretStr("t0ken")), "`$.item` is a secret", "a queue would show it"),
        (dict, {"rows": [1, Lock()]}, "`$.rows[1]` cannot be encoded: unsupported type", "primary key"),
        (bytes, 5, "bytes-like", ""),
    ],
)
def test_changed_value_is_refused(annotation, value, problem, remedy):
    text = refusal_of(codec_for(annotation, "json").encode, value)
    assert problem in text
    assert remedy in text.partition("hint:")[2]
    assert "t0ken" not in text


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (float, np.float64(1.5)),
        (int, np.int64(3)),
        (dict[str, list[float]], {Email("a"): [np.float64(1.5), np.float32(0.1), 1]}),
        (Mail, Mail(Email("ada"))),
        (Mail, Mail(Color.RED)),
        (Email, Email("ada")),
        (dict[str, int], defaultdict(int, a=1)),
        (OrderedDict[str, int], OrderedDict(a=1)),
        (Counter, Counter("aab")),
        (Cleanup, Cleanup()),
        (Cart, Cart()),
        (Defaults, Defaults()),
        (Defaults, Defaults(size=Size.SMALL)),
        (list, [Attributes(a=1), StrictAttributes(a=1)]),
        (Keyword, Keyword(1)),
        (dict, {"passed": np.float64(1) > 0}),
        (StrictLine, StrictLine(cents=1)),
        (OpenLine, OpenLine(cents=1, note="a")),
        (list[Hook], [Hook(body='{"a": 1}')]),
        (list[Page[int]], [Page(item=1)]),
        (object, {"a": [1]}),
        (Any, reduce(lambda inner, _: [inner], range(200), 1)),
    ],
)
def test_ordinary_value_arrives(annotation, value):
    declared = ValueType(annotation, "it")
    assert declared.decode(declared.encode(value)) == value


@pytest.mark.parametrize("format_", ["json", "msgpack"])
@pytest.mark.parametrize(
    "value",
    [
        Patch(),
        Patch(age=3, note=None),
        Patches(by_id={7: [Patch(name="ada"), Patch()]}),
        Trimmed(),
        ScaledDefault(),
        Site(),
        Site(url="https://example.com"),
    ],
)
def test_unvalidated_default_arrives_unset(value, format_):
    received = arrived(type(value), value, format_)
    assert (received, received.model_fields_set) == (value, value.model_fields_set)


def test_only_unreadable_defaults_are_left_out():
    assert codec_for(Patch, "json").encode(Patch(age=3)) == b'{"age":3,"note":null,"kind":"patch"}'
    assert b'"url":"https://example.com"' in codec_for(Site, "json").encode(Site())
    assert arrived(Patch, Patch(age=3)) == codec_for(Patch, "json").decode(encode_sent(Patch(age=3)))


def test_harmless_differences_pass():
    assert arrived(Sequence[int], (1, 2)) == [1, 2]
    assert arrived(Private, Private())._owner == "all"
    assert math.isnan(arrived(float, math.nan, "msgpack"))


@pytest.mark.parametrize("format_", ["json", "msgpack"])
@pytest.mark.parametrize(
    "time",
    [
        NOON,
        datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN),  # the repeated hour
        NOON.astimezone(timezone(timedelta(hours=-3))),
    ],
)
def test_zone_survives(time, format_):
    for annotation, value in [
        (datetime, time),
        (Point, Point(time)),
        (dict[datetime, set[datetime]], {time: {time}}),
        (list[datetime], [time, time.astimezone(UTC), time.astimezone(PARIS)]),
    ]:
        assert repr(arrived(annotation, value, format_)) == repr(value)


def test_time_of_day_keeps_its_zone():
    assert arrived(time_of_day, NOON.timetz()).tzinfo is BERLIN
    assert "time zone" in refusal_of(codec_for(time_of_day, "json").encode, NOON.timetz().replace(tzinfo=Seasonal()))


def test_skipped_hour_is_accepted():
    time = datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)
    assert repr(arrived(datetime, time)) == repr(time)
    assert arrived(datetime, time, "msgpack").timestamp() == time.timestamp()


def test_encoding_stays_as_it_is():
    assert codec_for(Change, "json").encode(Change(name="a")) == b'{"name":"a","blocked":false,"at":null}'
    assert codec_for(Line, "json").encode(Line(cents=50)) == b'{"cents":50,"euros":0.5}'
    assert type(codec_for(Charge, "json").encode(Charge(cents=1))) is bytes


def test_stored_supplement_is_read():
    data = b'{"name":null,"blocked":false,"at":"2027-03-27T12:00:00+01:00"}'
    supplement = b'[3031152291,{"fields_set":["at"],"parts":[[["at"],{"zone":"Europe/Berlin"}]]}]'
    codec = codec_for(Change, "json")
    change = codec.decode(supplemented(data, supplement))
    assert (change.model_fields_set, change.at.tzinfo) == ({"at"}, BERLIN)
    assert codec_for(dict, "json").decode(supplemented(data, supplement))["at"] == NOON.isoformat()
    other = supplemented(data.replace(b"false", b"true"), supplement)
    assert len(codec.decode(other).model_fields_set) == 3
    for wrong in (supplement.replace(b"Berlin", b"Atlantis"), supplement.replace(b"Europe", b".."), supplement[:-1]):
        assert "corgi-supplement" in refusal_of(codec.decode, supplemented(data, wrong))


class Renamed(BaseModel):
    full_name: str | None = Field(None, alias="name")
    blocked: bool = False
    start: datetime | None = Field(None, validation_alias=AliasChoices("start", "at"))


def test_field_that_is_renamed_with_an_alias_stays_set():
    old, new = codec_for(Change, "json"), codec_for(Renamed, "json")
    assert new.decode(old.encode(Change(name="ada", at=None))).model_fields_set == {"full_name", "start"}
    assert old.decode(new.encode(Renamed(name="ada"))).model_fields_set == {"name"}


def test_supplement_is_bounded(monkeypatch):
    codec = codec_for(list[Change], "json")
    assert len(supplement_of(codec.encode([Change(at=NOON)] * 100))) < 120
    by_key = codec_for(dict[str, datetime], "json").encode({f"key-{number}": NOON for number in range(100)})
    assert len(supplement_of(by_key)) < 120
    monkeypatch.setattr("corgi.client.values.supplements.SUPPLEMENT_BYTES_MAX", 10)
    assert "the limit is 10" in refusal_of(codec.encode, [Change()])


def test_deep_encoding_is_refused():
    assert refusal_of(codec_for(Any, "json").decode, b"[" * 100_000 + b"]" * 100_000)
    assert refusal_of(Codec("text", endless, bytes).encode, 1)


def endless(value):
    return endless(value)


@pytest.mark.parametrize(
    ("value", "annotation", "path"),
    [
        ({"total": Decimal("1.50")}, dict[str, Decimal], "`$.total` would arrive as str"),
        ([NOON], list[datetime], "`$[0]` would arrive as str"),
        ({7: 1}, dict[int, int], "keys of another type"),
        ({"all": [Mail("ada")]}, dict[str, list[Mail]], "`$.all[0]` would arrive as dict"),
        (Box(StrictLine(cents=1)), Annotated[Box[StrictLine], []], "`$.item` would arrive as dict"),
    ],
)
def test_sent_value_that_json_would_change_needs_its_type(value, annotation, path):
    text = refusal_of(encode_sent, value)
    assert (path in text, "type_=TYPE" in text) == (True, True)
    assert repr(codec_for(annotation, "json").decode(encode_sent(value, annotation))) == repr(value)


@pytest.mark.parametrize("value", [Decimal("1.50"), NOON, Size.SMALL, Point(NOON), b"\xff", "a", None, {"a": [1.5]}])
def test_sent_value_arrives_as_its_own_class(value):
    assert repr(codec_for(Annotated[type(value), "JSON"], "json").decode(encode_sent(value))) == repr(value)


def test_sent_value_is_compared():
    assert "`$.token` is a secret" in refusal_of(encode_sent, Cleanup(token="t0ken"))
    assert "`$.item.cents`" in refusal_of(partial(encode_sent, type_=Box[Price]), Box(Price(cents=3)))
    assert "Expected `int`" in refusal_of(partial(encode_sent, type_=int), "1")
    assert "finite" in refusal_of(encode_sent, [math.nan])
    assert "contains itself" in refusal_of(encode_sent, CYCLE)
    assert encode_sent(np.int64(3)) == b"3"


class Sparse(BaseModel):
    note: str | None = Field(None, exclude_if=lambda note: note is None)


@pytest.mark.parametrize("value", [Sparse(), Sparse(note=None), Sparse(note="a")])
def test_conditionally_excluded_field_stays_set(value):
    received = arrived(Sparse, value)
    assert (received, received.model_fields_set) == (value, value.model_fields_set)


def test_frozendict_keeps_zones_and_set_fields():
    for annotation, value in [
        (frozendict[str, datetime], frozendict(pickup=NOON)),
        (frozendict[datetime, int], frozendict({NOON: 1})),
    ]:
        assert repr(arrived(annotation, value)) == repr(value)
    assert arrived(frozendict[str, Change], frozendict(ada=Change(name="a")))["ada"].model_fields_set == {"name"}


class Base(orm.MappedAsDataclass, orm.DeclarativeBase): ...


class Customer(Base):
    __tablename__ = "customers"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def test_expired_row_is_refused_without_a_query():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add(row := Customer(1))
        session.commit()
        assert "`$.row.id` is not loaded" in refusal_of(codec_for(dict, "json").encode, {"row": row})
        assert not session.in_transaction()
    engine.dispose()
