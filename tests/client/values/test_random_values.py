"""Random types and values of dataclasses, msgspec, attrs and Pydantic: each arrives equal, or is refused."""

import dataclasses
import math
from collections import Counter
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from random import Random
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from corgi import CorgiError
from corgi.client.codecs import codec_for
from corgi.client.values.supplements import supplement_of, supplemented
from effort import cases

ZONES = [None, UTC, timezone(timedelta(hours=5, minutes=30)), ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/Paris")]
LIBRARIES = ["dataclasses", "msgspec", "attrs", "pydantic", "pydantic_dataclass"]
Color = Enum("Color", {"RED": "red", "BLUE": "blue"})


class Shape(NamedTuple):
    annotation: Any
    draw: Callable[[], Any]


class Generator:
    """It makes types and their values. With ``hazards``, some of them cannot arrive equal.

    With ``adds_fields``, it makes the same ones after a deploy, which has given each record a field with a default.
    """

    def __init__(self, seed, hazards, *, adds_fields=False):
        self.random = Random(seed)
        self.hazards = hazards
        self.adds_fields = adds_fields

    def hazard(self):
        return self.hazards and self.random.random() < 0.15

    def one_of(self, annotation, *values):
        return Shape(annotation, lambda: self.random.choice(values))

    def time(self):
        instant = datetime(2027, 10, 31, tzinfo=UTC) + timedelta(minutes=self.random.randrange(-180, 180))
        zone = self.random.choice(ZONES)
        return instant.astimezone(zone) if zone else instant.replace(tzinfo=None)

    def scalar(self):
        if self.hazard():
            return self.random.choice(
                [
                    self.one_of(float | None, math.inf, math.nan, 1.0),
                    self.one_of(Any, Decimal(1), {1: 2}, {1}, Color.RED, date(2027, 1, 1), "a"),
                ]
            )
        return self.random.choice(
            [
                self.one_of(int, 0, -7, 2**63 - 1),
                self.one_of(float, 0.1, -1e300, 2.0),
                self.one_of(str, "", "é", "null"),
                self.one_of(bool, True, False),
                self.one_of(Decimal, Decimal("1.50"), Decimal("-1E+3")),
                self.one_of(UUID, UUID(int=7)),
                self.one_of(Color, *Color),
                self.one_of(Literal["a", "b"], "a", "b"),
                self.one_of(Any, None, {"a": [1, 2.5, "b"]}),
                Shape(datetime, self.time),
                Shape(datetime, self.time),
            ]
        )

    def shape(self, depth, *, in_model=False):
        kind = self.random.randrange(8) if depth else 0
        if kind < 2:
            return self.scalar()
        if kind > 5:
            return self.record(depth, in_model=in_model)
        annotation, draw = self.shape(depth - 1, in_model=in_model)

        def some():
            return [draw() for _ in range(self.random.randrange(3))]

        return self.random.choice(
            [
                Shape(list[annotation], some),
                Shape(tuple[annotation, ...], lambda: tuple(some())),
                Shape(dict[str, annotation], lambda: {f"k{at}": one for at, one in enumerate(some())}),
                Shape(dict[int, annotation], lambda: dict(enumerate(some()))),
                *[
                    Shape(
                        frozendict[str, annotation],
                        lambda: frozendict({f"k{at}": one for at, one in enumerate(some())}),
                    )
                ]
                * (not in_model),
                Shape(annotation if annotation is Any else annotation | None, lambda: (some() or [None])[0]),
            ]
        )

    def record(self, depth, *, in_model=False):
        library = "pydantic" if in_model else self.random.choice(LIBRARIES)
        names = [f"f{number}" for number in range(self.random.randint(1, 3))]
        fields = {name: self.shape(depth - 1, in_model=library == "pydantic") for name in names}
        cls = getattr(self, library)({name: shape.annotation for name, shape in fields.items()})

        def draw():
            values = {name: shape.draw() for name, shape in fields.items()}
            if self.random.random() < 0.5:
                values["count"] = self.random.randrange(3)
            return (type(cls)("Sub", (cls,), {}) if self.hazard() else cls)(**values)

        return Shape(cls, draw)

    def post_init(self, name):
        return {name: lambda record: setattr(record, "count", record.count * 2)} if self.hazard() else {}

    def added(self, *declarations):
        """Return the field that the deploy adds, as a list with one or no name, annotation and default."""
        return [("added", *self.random.choice(declarations))] * self.adds_fields

    def dataclasses(self, fields):
        namespace, slots = self.post_init("__post_init__"), self.random.random() < 0.5
        count = ("count", int, dataclasses.field(default=0, compare=False))
        added = self.added((int, 2), (list[int], dataclasses.field(default_factory=list)))
        return dataclasses.make_dataclass("Data", [*fields.items(), count, *added], namespace=namespace, slots=slots)

    def msgspec(self, fields):
        options = {name: self.random.random() < 0.5 for name in ("array_like", "omit_defaults", "tag")}
        namespace = self.post_init("__post_init__")
        added = self.added((int, 2), (list[int], msgspec.field(default_factory=list)))
        return msgspec.defstruct("Struct", [*fields.items(), ("count", int, 0), *added], namespace=namespace, **options)

    def attrs(self, fields):
        converter = self.random.choice([None, None, int, lambda number: number + 1, lambda number: [7, 8, 9][number]])
        added = self.added(
            (Decimal, attrs.field(default="2", converter=Decimal)),
            (tuple[int, ...], attrs.field(factory=list, converter=tuple)),
            (int, attrs.field(default=2, converter=attrs.Converter(lambda number, _: number * 100, takes_self=True))),
            (list[int], attrs.field(factory=list)),
        )
        count = ("_count" if self.hazard() else "count", int, attrs.field(default=0, converter=converter))
        declared = [*[(name, annotation, attrs.field()) for name, annotation in fields.items()], count, *added]
        return attrs.define(class_of("Attrs", declared), frozen=self.random.random() < 0.5)

    def added_with_pydantic(self):
        return self.added(
            (list[int], pydantic.Field(default_factory=list)),
            (int, pydantic.Field(2, gt=0)),
            (Decimal, pydantic.Field("2", validate_default=True)),
            (int, pydantic.Field(default_factory=lambda fields: fields["count"] + 1)),
        )

    def pydantic(self, fields):
        omitted = pydantic.Field(exclude_if=lambda number: number == 0)
        count = self.random.choice([pydantic.Field(alias="Count"), omitted])
        if self.hazard():
            doubled = pydantic.AfterValidator(lambda number: number * 2)
            count = self.random.choice([pydantic.Field(exclude=True), pydantic.Field(serialization_alias="n"), doubled])
        config = pydantic.ConfigDict(frozen=self.random.random() < 0.5, populate_by_name=True)
        declared = {name: (annotation, ...) for name, annotation in fields.items()}
        declared["count"] = Annotated[int, count], 0
        declared |= {name: (annotation, default) for name, annotation, default in self.added_with_pydantic()}
        return pydantic.create_model("Model", __config__=config, **declared)

    def pydantic_dataclass(self, fields):
        validators = [pydantic.AfterValidator(abs), pydantic.AfterValidator(lambda number: number * 2)]
        count = Annotated[int, self.random.choice([pydantic.Field(alias="Count"), *validators])]
        declared = [(name, annotation, pydantic.Field()) for name, annotation in fields.items()]
        declared += [("count", count, pydantic.Field(0)), *self.added_with_pydantic()]
        config = pydantic.ConfigDict(populate_by_name=True, arbitrary_types_allowed=True)
        options = {name: self.random.random() < 0.5 for name in ("frozen", "slots")}
        return pydantic.dataclasses.dataclass(class_of("Validated", declared), config=config, **options)


def class_of(name, fields):
    annotations = {field: annotation for field, annotation, _ in fields}
    return type(name, (), {"__annotations__": annotations, **{field: default for field, _, default in fields}})


def observed(value):
    """Return all that a function could see of a value. Its ``repr`` has the classes, the zones and the folds."""
    if isinstance(value, pydantic.BaseModel):
        return type(value), sorted(value.model_fields_set), observed(dict(value))
    if isinstance(value, msgspec.Struct):
        return type(value), observed(msgspec.structs.asdict(value))
    if attrs.has(type(value)):
        return type(value), observed(attrs.asdict(value, recurse=False))
    if dataclasses.is_dataclass(value):
        return type(value), [observed(getattr(value, one.name)) for one in dataclasses.fields(value)]
    if isinstance(value, dict | frozendict):
        return type(value), [(key, observed(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return type(value), [observed(item) for item in value]
    if isinstance(value, datetime) and not isinstance(value.tzinfo, ZoneInfo):
        return value.isoformat()
    return repr(value)


@pytest.mark.long
@pytest.mark.parametrize("hazards", [False, True])
def test_value_arrives_equal_or_is_refused(hazards):
    outcomes = Counter()
    for seed in range(cases(400)):
        annotation, draw = Generator(seed, hazards).record(3)
        codec = codec_for(annotation, "msgpack" if seed % 3 == 0 else "json")
        for value in [draw() for _ in range(4)]:
            before = observed(value)
            try:
                data = codec.encode(value)
            except CorgiError as error:
                assert (hazards, error.code) == (True, "codec"), (seed, error)  # noqa: PT017 - either outcome is right
                outcomes["refused"] += 1
                continue
            received = codec.decode(supplemented(bytes(data), supplement_of(data)))
            assert observed(received) == before == observed(value), seed
            outcomes["exact" if codec._is_exact(value) else "supplemented" if supplement_of(data) else "compared"] += 1
    assert len(outcomes) == 3 + hazards, outcomes


@pytest.mark.long
def test_added_field_has_the_default_that_its_class_gives():
    for seed in range(cases(150)):
        old, new = [Generator(seed, hazards=False, adds_fields=adds).record(2) for adds in (False, True)]
        format_ = "msgpack" if seed % 3 == 0 else "json"
        writer, reader = codec_for(old.annotation, format_), codec_for(new.annotation, format_)
        for _ in range(3):
            received, expected = reader.decode(writer.encode(old.draw())), new.draw()
            assert repr(observed(received)) == repr(observed(expected)), seed  # the classes share only their names
