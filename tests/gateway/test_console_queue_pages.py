"""The console's pages of one queue and of an app, over HTTP against a real node."""

import re
from collections.abc import AsyncIterator

import pytest
from console_support import HOSTILE, link, page_with, submit
from gateway_support import Site, embedded_site
from msgspec.structs import replace

import corgi
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.client.admin import users
from corgi.client.admin.queues import Queues
from corgi.gateway.console import visit
from corgi.gateway.console.formats import url
from corgi.testing.embedded import Broker

pytestmark = pytest.mark.long

SCOPE = {"topic": "mail", "group": "g"}


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with embedded_site() as running:
        await running.mq.topics.create("mail", kind="jobs", partitions=1)
        yield running


async def test_unclear_limits_are_refused(site: Site) -> None:
    before = await site.mq.queues.configure("mail", group="g", rate="5/s", concurrency=3)
    unclear = [{"limit": "rate", "value": value} for value in ("", " ", "10", "none", "0/s", HOSTILE)]
    unclear += [{"limit": "concurrency", "value": value} for value in ("", "0", "-1", "1.5", "1,000", "9999999")]
    unclear += [{"limit": "rate"}, {"limit": "rate", "value": "1/s", "remove": 1}, {"limit": "group", "value": "h"}]
    valid = await site.http.get(url("/queues/limits/change", limit="rate", value="1/s", **SCOPE))
    [csrf] = re.findall(r'name="csrf" value="([^"]*)"', valid.text)
    for fields in unclear:
        address = url("/queues/limits/change", **SCOPE, **fields)
        for response in (await site.http.get(address), await site.http.post(address, data={"csrf": csrf})):
            assert (response.status_code, "<img src=x" in response.text) == (400, False), fields
    assert (await site.http.post(valid.url, data={})).status_code == 403
    assert await site.mq.queues.controls("mail", group="g") == before


async def test_one_limit_changes_and_the_others_stay(site: Site) -> None:
    before = await site.mq.queues.configure("mail", group="g", rate="5/s")
    address = url("/queues/limits/change", limit="key_concurrency", value=" 4 ", **SCOPE)
    confirmation = (await site.http.get(address)).text
    assert ("will not run in order" in confirmation, "corgi app apply" in confirmation) == (True, False)
    changed = await submit(site.http, address)
    assert await site.mq.queues.controls("mail", group="g") == replace(before, key_concurrency=4)
    await submit(site.http, link(changed.text, "limit=key_concurrency&remove"))
    assert await site.mq.queues.controls("mail", group="g") == before


async def test_changed_schedule_keeps_its_message(site: Site) -> None:
    options = {"key": "k", "headers": {"a": b"\xff"}, "priority": 7, "missed": "skip"}
    await site.mq.schedules.put("tick", "mail", b"\x00" * 5_000, cron="0 0 29 2 *", **options)
    before = await site.mq.schedules.get("tick", "mail")
    for cron, zone in (("", "UTC"), ("0 0 30 2 *", "UTC"), ("* * * * *", ""), (HOSTILE, "UTC"), ("@daily", HOSTILE)):
        response = await site.http.get(url("/scheduled/change", name="tick", cron=cron, zone=zone, **SCOPE))
        assert (response.status_code, "<img src=x" in response.text) == (400, False)
    await submit(site.http, url("/scheduled/change", name="tick", cron="5 0 29 2 *", zone="Asia/Tokyo", **SCOPE))
    after = await site.mq.schedules.get("tick", "mail")
    assert after == replace(before, cron="5 0 29 2 *", zone="Asia/Tokyo", next=after.next)
    missing = url("/scheduled/change", name="gone", cron="@daily", zone="UTC", **SCOPE)
    assert (await site.http.get(missing)).status_code == 404


async def test_markup_in_a_group_or_app_name_is_escaped(site: Site) -> None:
    name = "\"'><img src=x>"
    for path in ("/queues/finished", "/queues/workers", "/queues/limits", "/queues/app"):
        response = await site.http.get(url(path, topic="mail", group=name, name=name))
        assert ("&lt;img src=x" in response.text, "<img src=x" in response.text) == (True, False)


async def test_app_page_queries_only_the_functions_that_it_shows(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for topic in ("shop", "shop.a", "shop.b", "shop.c", "shopping.d"):  # the first has the companion shop.batches
        await site.mq.topics.create(topic, kind="tasks", partitions=1)
    asked = set()

    async def denied_workers(_: Queues, topic: str, **__: object) -> None:
        asked.add(topic)
        raise corgi.CorgiError("permission-denied")

    monkeypatch.setattr(Queues, "workers", denied_workers)
    monkeypatch.setattr(visit, "ROWS", 2)
    first = await page_with(site.http, "/queues/app?name=shop", "1\N{EN DASH}2 of 3")
    assert asked == {"shop.a", "shop.b"}
    assert "None" not in first  # unknown workers are not shown as missing
    await page_with(site.http, link(first, "skip=2"), "topic=shop.c&")


async def test_finished_jobs_of_a_hidden_group_are_refused_and_not_empty() -> None:
    async with (
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
    ):
        await mq.topics.create("mail", kind="jobs", partitions=1)
        await mq.users.add("ann", password="ann-secret", consume=["mail"], groups=["g"])
        hidden = Rule("ann", False, Operation.DESCRIBE, Kind.GROUP, "g")
        await users._change(mq._shell, *users._rule_edits("grant", [hidden]))
        async with corgi.connect(broker.servers, user="ann", password="ann-secret") as ann:
            await ann.jobs.list("mail", group="g", state="ready")
            with pytest.raises(corgi.CorgiError, match="lacks the permission describe"):
                await ann.jobs.finished("mail", group="g")
