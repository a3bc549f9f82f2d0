"""A step that changes the plain data in its arguments is refused, because a replay would lack the change."""

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

import attrs
import msgspec
import pydantic
import pytest
from app_support import Order, app_of, working
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import corgi
from corgi.client.flows.replay.changed_arguments import unchanged
from results_support import failure_of


class Struct(msgspec.Struct):
    items: list[int]


@attrs.define
class Defined:
    items: list[int]


class Model(pydantic.BaseModel):
    items: list[int]


@dataclass
class Client:
    lock: object
    calls: int = 0


class Row:
    """It resembles a model of Django."""

    pk = _get_pk_val = None


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)


@dataclass
class Agent:
    name: str

    @cached_property
    def client(self):
        return threading.Lock()


def cycle():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: [2, 1], list.sort),
        (lambda: {1}, set.clear),
        (lambda: {"a": ([],)}, lambda one: one["a"][0].append(1)),
        (lambda: [Order("ada")], lambda one: setattr(one[0], "pieces", 2)),
        (lambda: Struct([1]), lambda one: one.items.pop()),
        (lambda: Defined([1]), lambda one: one.items.pop()),
        (lambda: Model(items=[1]), lambda one: one.items.pop()),
        (lambda: [threading.Lock()], list.clear),
        (Row, lambda one: setattr(one, "pk", 1)),
        (Invoice, Session().add),
        (lambda: [[number] for number in range(3000)], list.pop),
        (cycle, lambda one: one.append(1)),
    ],
)
def test_change_is_found(make, change, is_shared):
    with unchanged("step", ("other", make()), is_shared=is_shared):
        pass
    with (
        pytest.raises(corgi.CorgiError, match="has changed its argument 2"),
        unchanged("step", ("other", make()), is_shared=is_shared) as own,
    ):
        change(own[1])


@pytest.mark.parametrize("is_shared", [False, True])
def test_services_are_passed_as_they_are_and_may_change(is_shared):
    client = Client(lock := threading.Lock())
    with unchanged("step", (client, {"lock": lock}), is_shared=is_shared) as own:
        own[0].calls += 1
        assert own[1]["lock"] is lock
    assert client.calls == 1


@pytest.mark.parametrize("is_shared", [False, True])
def test_cached_client_and_row_with_its_own_key_are_no_changes(is_shared):
    with unchanged("step", (Agent("ada"), row := Invoice(id=1)), is_shared=is_shared) as own, Session() as session:
        assert not own[0].client.locked()
        assert own[1] is row
        session.add(row)


@pytest.mark.parametrize("branches", [1, 2])
@pytest.mark.parametrize("fails", [False, True])
async def test_flow_cannot_continue_with_a_changed_argument(virtual_cluster, branches, fails):
    app = app_of(virtual_cluster)

    async def add(items: list[int]) -> None:
        items.append(2)
        if fails:
            raise ValueError

    @app.job()
    async def fill(job: corgi.Context) -> None:
        items = [1]
        with suppress(Exception):
            steps = [job.step(f"add {number}", add, items) for number in range(branches)]
            await (steps[0] if branches == 1 else asyncio.gather(*steps))

    async with working(app):
        assert "has changed its argument 1 (list)" in (await failure_of(await fill.submit())).error


async def test_branch_may_change_the_argument_of_a_running_step(virtual_cluster):
    app = app_of(virtual_cluster)

    async def count(_: Order, seconds: int) -> int:
        await asyncio.sleep(seconds)
        return seconds

    @app.job()
    async def fill(job: corgi.Context) -> int:
        order = Order("ada", 0)

        async def branch(seconds: int) -> None:
            pieces = await job.step(f"count {seconds}", count, order, seconds)
            order.pieces += pieces

        await asyncio.gather(branch(1), branch(2))
        await job.sleep("replay", "10s")
        return order.pieces

    async with working(app):
        assert await (await fill.submit()).result() == 3
