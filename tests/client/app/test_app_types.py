"""A deploy that changes the type of an argument changes no value, in either order."""

import asyncio
from dataclasses import make_dataclass
from datetime import UTC, datetime
from itertools import product
from typing import Annotated, Any, Literal, TypeAliasType, TypedDict
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from app_support import app_of, working
from pydantic.json_schema import SkipJsonSchema

import corgi
from corgi.base.jobs.declarations import ARGUMENT_TYPE
from corgi.client.app import newer_jobs
from corgi.client.app.argument_type import NO_ARGUMENT, ArgumentType
from corgi.client.app.signature import Signature
from corgi.client.app.step_types import value_type

TOPIC = "shop.book"
Old = make_dataclass("Booking", [("seat", int)])
New = make_dataclass("Booking", [("seat", int), ("insured", bool, False)])
INSURED = New(7, True)
long = pytest.mark.long


def function_of(annotation, *default):
    async def book(value) -> str:
        return repr(value)

    async def bare() -> str:
        return "no argument"

    book.__annotations__["value"], book.__defaults__ = annotation, default
    return bare if annotation is NO_ARGUMENT else book


def release(cluster, annotation, *default, **options):
    app = app_of(cluster)
    return app, app.job("book", attempts=1, **options)(function_of(annotation, *default))


def job_of(annotation, *argument):
    signature = Signature(function_of(annotation), TOPIC, {})
    value = signature.encode(argument)
    return corgi.Message(value=value and bytes(value), headers=signature.headers(value))


def loss(sent_type, value, own_type):
    return Signature(function_of(own_type), TOPIC, {}).loss(job_of(sent_type, value))


def model(**fields):
    return pydantic.create_model("Booking", **fields)


KINDS = {
    "dataclass": lambda **fields: make_dataclass("Booking", fields.items()),
    "struct": lambda **fields: msgspec.defstruct("Booking", fields.items()),
    "array": lambda **fields: msgspec.defstruct("Booking", fields.items(), array_like=True),
    "attrs": lambda **fields: attrs.make_class(
        "Booking", {name: attrs.field(type=one) for name, one in fields.items()}
    ),
    "dict": lambda **fields: TypedDict("Booking", fields),
    "pydantic": model,
}


@pytest.mark.parametrize("kind", KINDS)
def test_nested_unknown_field_is_found(kind):
    old, new = KINDS[kind](seat=int), KINDS[kind](seat=int, title=str)
    hashes = [ArgumentType(list[one], "").hash for one in (old, KINDS[kind](seat=int), new)]
    assert hashes[0] == hashes[1] != hashes[2]
    assert ("`$[0]`" if kind == "array" else "`$[0].title`") in loss(list[new], [new(seat=1, title="x")], list[old])


def test_hash_covers_constraints_but_no_defaults():
    at = [ArgumentType(model(at=(datetime, datetime(year, 1, 1, tzinfo=UTC))), "").hash for year in (2000, 2001)]
    limited = [ArgumentType(Annotated[int, msgspec.Meta(le=limit)], "").hash for limit in (1, 2)]
    assert (len(set(at)), len(set(limited))) == (1, 2)


def test_hash_covers_recursive_types_and_fields_without_a_schema():
    def tree(**fields):
        hidden = SkipJsonSchema[model(**fields)]
        node = msgspec.defstruct("Node", [("leaf", model(hidden=hidden)), ("children", Any, ())])
        node.__annotations__["children"] = list[node]
        return ArgumentType(node, "").hash

    assert tree(seat=int) == tree(seat=int) != tree(seat=int, insured=bool)


def test_changed_values_are_losses():
    wide = model(seat=int | str)
    assert "`$.seat` would change" in loss(wide, wide(seat="07"), model(seat=int))
    assert "Invalid enum value" in loss(Literal["a", "b"], "b", Literal["a"])
    assert "got `null`" in loss(str | None, None, str)
    assert "is unknown" in loss(int, 1, NO_ARGUMENT)
    assert not loss(Old, Old(1), New)
    site = model(url=(pydantic.HttpUrl, "https://example.com"))
    assert not loss(site, site(), model(__base__=site, note=(str, "")))
    assert not loss(list[int], [3, 2, 1], set[int])


@pytest.mark.parametrize(
    ("narrow", "wide", "value"),
    [
        *[(str, str | int | None, text) for text in ("null", "17", '"quoted"', "", "plain")],
        (str, Any, "[1]"),
        (Literal["a"], str, "a"),
        (bytes, bytes | None, b'"YQ=="'),
        (bytes, bytes | None, b"\xff"),
    ],
)
def test_widening_changes_no_value_in_either_order(narrow, wide, value):
    for sent, own in ((narrow, wide), (wide, narrow)):
        assert Signature(function_of(own), TOPIC, {}).decode(job_of(sent, value), corgi.Context()) == (value,)


class Charge(pydantic.BaseModel):
    cents: int
    at: datetime | None = None


class Refund(Charge): ...


class Credit(Charge): ...


def read(sent_type, value, own_type):
    return Signature(function_of(own_type), TOPIC, {}).decode(job_of(sent_type, value), corgi.Context())[0]


CHARGE = Charge(cents=5, at=datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")))


@pytest.mark.parametrize(
    ("narrow", "wide", "value"),
    [
        (Charge, Refund | Charge, CHARGE),
        (Charge, Charge | Refund, Charge(cents=5)),
        (Charge | Refund, Credit | Refund | Charge, Charge(cents=5)),
        (dict[str, list[Charge]], dict[str, list[Refund | Charge | None]], {"a": [CHARGE]}),
        (Charge, TypeAliasType("Entry", Refund | Charge), CHARGE),
        (datetime, str | datetime, CHARGE.at),
        (str, datetime | str, "2027-01-01T00:00:00Z"),
    ],
)
def test_widened_pydantic_field_keeps_its_class(narrow, wide, value):
    old = model(entry=(narrow, pydantic.Field(None, alias="Entry")))
    new = model(entry=(wide, pydantic.Field(None, alias="Entry")), note=(str, ""))
    [booking] = read(list[old], [old(Entry=value)], list[new])
    assert (repr(booking.entry), booking.model_dump(exclude_unset=True)) == (
        repr(value),
        old(Entry=value).model_dump(exclude_unset=True),
    )


def test_widened_or_renamed_model_keeps_its_class():
    assert read(Charge, CHARGE, pydantic.RootModel[Refund | Charge]).root == CHARGE
    old = model(entry=Charge)
    assert read(old, old(entry=CHARGE), pydantic.create_model("Renamed", entry=Refund | Charge)).entry == CHARGE
    old = model(entry=Charge | Refund)
    assert type(read(old, old(entry=CHARGE), model(entry=Credit | Refund)).entry) is Credit


@long
async def test_waiting_job_keeps_its_class_although_no_worker_declared_its_type(virtual_cluster):
    old = model(entry=Charge)
    (_, book), (new, _) = release(virtual_cluster, old), release(virtual_cluster, model(entry=Refund | Charge))
    job = await book.submit(old(entry=CHARGE))
    async with working(new):
        assert await job.result("1m") == repr(old(entry=CHARGE))


def test_replaced_type_decides_the_class():
    old = model(entry=str)
    assert read(old, old(entry=CHARGE.at.isoformat()), model(entry=datetime | bool | None)).entry == CHARGE.at


def test_class_that_a_validator_has_seen_is_not_replaced():
    old, checks = model(entry=Charge), {"check": pydantic.model_validator(mode="after")(lambda self: self)}
    assert read(old, old(entry=CHARGE), model(entry=Charge | Refund, __validators__=checks)).entry == CHARGE
    with pytest.raises(corgi.CorgiError, match=r"`\$.entry` was submitted as Charge"):
        read(old, old(entry=CHARGE), model(entry=Refund | Charge, __validators__=checks))


def result_of(annotation):
    function = function_of(int)
    function.__annotations__["return"] = annotation
    return Signature(function, TOPIC, {}).result


@pytest.mark.parametrize("type_of", [result_of, value_type])
@pytest.mark.parametrize("value", ["null", "17", '"quoted"', "", "plain", b'"YQ=="', b"\xff"])
def test_widened_result_or_step_keeps_its_value(type_of, value):
    narrow, wide = type_of(type(value)), type_of(type(value) | int | None)
    for writer, reader in product((narrow, wide), repeat=2):
        assert reader.decode(writer.encode(value)) == value
    with pytest.raises(corgi.CorgiError, match="got `int`"):
        narrow.decode(wide.encode(17))


def test_json_that_was_submitted_as_bytes_can_get_a_type():
    assert Signature(function_of(Old), TOPIC, {}).decode(job_of(bytes, b'{"seat":1}'), corgi.Context()) == (Old(1),)


@long
@pytest.mark.parametrize("is_rollback", [False, True])
async def test_new_field_waits_for_a_new_worker(virtual_cluster, caplog, is_rollback):
    (old, _), (new, book) = release(virtual_cluster, Old), release(virtual_cluster, New)
    if is_rollback:
        await old.run(until_idle=True)
        await new.run(until_idle=True)
    async with working(old):
        job = await book.submit(INSURED)
        await asyncio.sleep(30)
        assert not (await job.status()).ended
        async with working(new):
            assert await job.result("2m") == repr(INSURED)
    assert "waits for a worker with newer code: the argument of shop.book: the field `$.insured`" in caplog.text


@long
async def test_result_of_a_widened_worker_reaches_an_old_submitter(virtual_cluster):
    (_, book), new = release(virtual_cluster, int), app_of(virtual_cluster)

    @new.job("book")
    async def widened(seat: int) -> str | None:
        return f"seat {seat}"

    async with working(new):
        assert await book.request(7) == "seat 7"


@long
async def test_removed_field_is_ignored_like_that_of_a_foreign_client(virtual_cluster):
    (first, book), (second, _) = release(virtual_cluster, New), release(virtual_cluster, Old)
    await first.run(until_idle=True)
    jobs = [await book.submit(INSURED), await (await first.client()).submit(TOPIC, b'{"seat":7,"x":1}')]
    await second.run(until_idle=True)
    assert [await book.job(job.id).result() for job in jobs] == [repr(Old(7))] * 2


@long
async def test_job_without_a_new_worker_becomes_a_dead_letter(virtual_cluster, monkeypatch):
    monkeypatch.setattr(newer_jobs, "WAIT_S_MAX", 130)
    (old, _), (_, book) = release(virtual_cluster, Old), release(virtual_cluster, New)
    async with working(old):
        job, began = await book.submit(INSURED), virtual_cluster.now
        with pytest.raises(corgi.JobFailed, match=r"`\$.insured` is unknown, and no newer worker"):
            await job.result("5m")
    assert virtual_cluster.now - began >= 130


@long
async def test_overdue_job_keeps_waiting_beside_a_new_worker(virtual_cluster, monkeypatch):
    monkeypatch.setattr(newer_jobs, "WAIT_S_MAX", 0)
    (old, _), (new, book) = release(virtual_cluster, Old), release(virtual_cluster, New)
    await old.run(until_idle=True)
    async with working(new):
        await asyncio.sleep(3)
        async with working(old):
            await asyncio.sleep(3)
            batch = await book.submit_batch([INSURED] * 20)
            assert await batch.results("2m") == [repr(INSURED)] * 20


@long
async def test_deploy_renews_the_description_of_a_scheduled_argument(virtual_cluster):
    patch = model(seat=(int, 1), insured=(bool, False))
    for annotation, default in ((str, '{"seat":1,"insured":false}'), (patch, patch(seat=1))):
        app, _ = release(virtual_cluster, annotation, default, schedule="0 0 1 1 *")
        await app.run(until_idle=True)
        [stored] = await (await app.client()).schedules.list(TOPIC)
        assert tuple(stored.headers) == job_of(annotation, default).headers


@long
async def test_every_kind_of_job_has_its_type(virtual_cluster):
    app, seen = app_of(virtual_cluster), {}

    @app.job(schedule="0 0 1 1 *")
    async def note(job_kind: str = "schedule", job: corgi.Context = None) -> None:
        seen[job_kind] = [value for name, value in job.message.headers if name == ARGUMENT_TYPE]

    @app.job()
    async def flow(job: corgi.Context) -> None:
        await job.call("one", note, "call")
        await job.call_all("many", note, ["map"])

    async with working(app):
        await note.submit("submit", headers={ARGUMENT_TYPE: "of another job"})
        await note.submit_batch(["batch", ("k", "pair"), corgi.Message(value="message")], then=note.message("then"))
        await (await flow.submit()).result()
        await note.request("request")
        await (await app.client()).schedules.fire(note.topic, note.topic)
        await asyncio.sleep(10)
    kinds = ["submit", "batch", "pair", "message", "then", "call", "map", "request", "schedule"]
    assert seen == {kind: [b"str"] for kind in kinds}
