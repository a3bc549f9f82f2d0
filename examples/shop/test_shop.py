"""The shop's tests. They need pytest, pytest-asyncio and SQLAlchemy: pytest examples/shop"""

import asyncio

import pytest
import pytest_asyncio
import sqlalchemy as sa
from accounts import open_outbox, sign_up
from shop import Order, Shop

import corgi

pytestmark = pytest.mark.asyncio

APPLE = Order("o-1", "ada", "apple")


@pytest_asyncio.fixture
async def shop(corgi_embedded):
    async with corgi_embedded.connect() as mq:
        shop = Shop(mq)
        await shop.create_topics()
        yield shop


async def test_unpaid_order_is_cancelled(shop):
    await shop.place(APPLE)
    await shop.mq.timers.fire_all("shop.orders")
    await shop.work(until_idle=True)
    assert shop.mails == ["to ada: o-1 is cancelled"]
    assert shop.reserved == {}


async def test_paid_order_stays_reserved(shop):
    await shop.place(APPLE)
    await shop.pay(APPLE)
    await shop.mq.timers.fire_all("shop.orders")
    await shop.work(until_idle=True)
    assert shop.reserved == {"o-1": "apple"}
    assert await shop.next_notification("ada") == "o-1 is paid"


async def test_more_time_moves_the_only_timer(shop):
    await shop.place(APPLE)
    (before,) = (await shop.mq.timers.list("shop.orders")).next
    await shop.allow_more_time(APPLE, "1d")
    (after,) = (await shop.mq.timers.list("shop.orders")).next
    assert after.time > before.time


async def test_price_needs_a_worker_and_a_known_item(shop):
    with pytest.raises(corgi.CorgiError, match="no-worker"):
        await shop.price_of("apple")
    stop = asyncio.Event()
    working = asyncio.create_task(shop.work(stop=stop))
    assert "40 cents" in await shop.await_invoice(await shop.start_invoice(APPLE))
    with pytest.raises(corgi.JobFailed, match="we do not sell plum"):
        await shop.price_of("plum")
    stop.set()
    await working


async def test_export_follows_all_invoices_and_counts_the_failed(shop):
    orders = [Order(f"o-{number}", "ada", "fig" if number else "plum") for number in range(100)]
    await shop.close_month("May", orders)
    await shop.work(until_idle=True)
    assert shop.exports == ["May: 100 invoices, 1 failed"]


async def test_urgent_invoice_comes_first(shop):
    await shop.close_month("May", [Order(f"m-{number}", "ada", "fig") for number in range(20)])
    await shop.start_invoice(APPLE)
    started = []
    await shop.invoices.run(lambda job: started.append(job.value), group="workers", concurrency=1, until_idle=True)
    assert started[0] == APPLE


async def test_only_a_committed_sign_up_is_welcomed(shop, corgi_embedded, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path / 'shop.sqlite'}")
    with open_outbox(engine, corgi_embedded.servers) as outbox:
        sign_up(engine, outbox, "ada")
        with pytest.raises(sa.exc.IntegrityError):
            sign_up(engine, outbox, "ada")
        assert await shop.next_notification("ada") == "welcome, ada"
    engine.dispose()
    assert len(await shop.mq.history("shop.inbox", "ada")) == 1
