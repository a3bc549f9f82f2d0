"""A field that a default factory fills has one value in all replays of a flow."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from app_support import app_of, steps_of, until_state, working

import corgi
from corgi.client.value_types import ValueType
from corgi.client.values.factories import generated_fields


class Refund(pydantic.BaseModel):
    cents: int
    id: UUID = pydantic.Field(default_factory=uuid4, alias="refundId")
    at: datetime = pydantic.Field(default_factory=lambda: datetime.now(ZoneInfo("Europe/Berlin")))
    tags: list[str] = pydantic.Field(default_factory=list)


@dataclass(frozen=True)
class Before:
    cents: int


@dataclass(frozen=True)
class Line:
    cents: int
    id: str = field(default_factory=lambda: uuid4().hex)


class Renamed(msgspec.Struct, rename="camel"):
    line_id: UUID = msgspec.field(default_factory=uuid4)


@attrs.define
class Attributes:
    id: UUID = attrs.field(factory=uuid4)


class Pair(NamedTuple):
    number: int
    line: Line


class Named(TypedDict):
    number: int
    line: Line


@pytest.mark.parametrize(
    ("annotation", "data", "paths"),
    [
        (Refund, b'{"cents":1}', [("id",), ("at",)]),
        (Refund, b'{"cents":1,"refundId":"%s"}' % (b"a" * 32), [("at",)]),
        (list[Line | None], b'[null,{"cents":1,"id":"a"},{"cents":1}]', [(2, "id")]),
        (dict[int, Line], b'{"7":{"cents":1}}', [("7", "id")]),
        (pydantic.RootModel[list[Line]], b'[{"cents":1}]', [("root", 0, "id")]),
        (list[Renamed], b'[{"lineId":"%s"},{}]' % (b"a" * 32), [(1, "line_id")]),
        (Attributes, b"{}", [("id",)]),
        (Pair, b'[1,{"cents":1}]', [(1, "id")]),
        (Named, b'{"other":1,"line":{"cents":1},"number":1}', [("line", "id")]),
        (list[Before], b'[{"cents":1}]', []),
    ],
)
def test_generated_fields_are_found(annotation, data, paths):
    type_ = ValueType(annotation, "a value")
    found = [path for _, path in generated_fields(type_.decode(data), msgspec.json.decode(data))]
    assert (found, type_.has_factories) == (paths, bool(paths))


@pytest.mark.long
async def test_sent_values_keep_their_defaults(virtual_cluster):
    app, runs = app_of(virtual_cluster), []

    @app.job(attempts=1)
    async def refund(job: corgi.Context) -> None:
        refunds = [await job.wait_for("first", Refund, timeout=None)]
        refunds += [one async for one in job.receive("more", Refund, timeout="1s")]
        runs.append(refunds)
        await job.sleep("settle", "1m")

    job = await refund.submit()
    for number, name in enumerate(("first", "more", "more")):
        await job.send(name, {"cents": number})
    async with working(app):
        await job.result(timeout=None)
    first, *replays = runs
    assert ({repr(replay) for replay in replays}, len({one.id for one in first})) == ({repr(first)}, 3)


@pytest.mark.long
async def test_field_that_a_deploy_adds_keeps_its_default(virtual_cluster):
    runs = []

    def deploy(type_):
        app = app_of(virtual_cluster)

        @app.job()
        async def price(cents: int) -> type_:
            return type_(cents)

        @app.job(attempts=1)
        async def bill(line: type_, job: corgi.Context) -> None:
            async def copy() -> type_:
                return line

            lines = [line, await job.step("copy", copy), *await job.call_all("prices", price, [2, 3])]
            await job.wait_for("deployed", bool, timeout=None)
            runs.append((lines, await job.patched("later")))
            await job.sleep("settle", "1m")

        return app, bill

    app, bill = deploy(Before)
    job = await bill.submit(Before(1))
    async with working(app):
        while "deployed" not in await steps_of(job):
            await until_state(job, "waiting")
    await job.send("deployed", True)
    async with working(deploy(Line)[0]):
        await job.result(timeout=None)
    assert runs[1:] == runs[:-1] != []
    assert (len({one.id for one in runs[0][0]}), runs[0][1]) == (4, True)
