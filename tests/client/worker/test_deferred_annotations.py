"""Functions whose annotations name types that are imported only for type checkers."""

from types import SimpleNamespace
from typing import TYPE_CHECKING

from corgi.client.worker.loading import function_of

if TYPE_CHECKING:
    from corgi import Corgi, Delivered


async def serve(mq: Corgi) -> None: ...


async def handle(message: Delivered[bytes]) -> None: ...


async def test_exactly_once_handler_runs(mq):
    await mq.topics.create("orders")
    await mq.publish("orders", b"one")
    totals = await mq.run(handle, "orders", group="billing", semantics="exactly_once", until_idle=True)
    assert totals.handled == 1


def test_worker_accepts_its_function():
    assert function_of(serve, SimpleNamespace(function="shop:serve", only=None, concurrency=None)) is serve
