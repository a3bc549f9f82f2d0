"""The console's pages and actions, over HTTP against a real node."""

import csv
import io
import re
import time
from collections.abc import AsyncIterator
from functools import partial

import httpx
import pytest
from console_support import HOSTILE, consume, hidden_fields, link, page_with, submit
from gateway_support import Site, embedded_site, gateway_for

import corgi
from corgi.base.cluster.memory import MemoryReading
from corgi.base.ids import NodeId
from corgi.base.limits import MIB
from corgi.base.mirroring.mirrors import Finding, MirrorEntry, MirrorOverview, MirrorReport
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.peers.memory_limit import MemoryLimit
from corgi.broker.topics.offloading import Offloading
from corgi.client.trace import search
from corgi.gateway.console.formats import url
from corgi.mirror.target import Target, Write
from corgi.testing.embedded import Broker
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with embedded_site() as running:
        yield running


async def test_each_empty_page_says_what_to_do_next(site: Site) -> None:
    hints = {
        "/": "corgi dev --demo",
        "/topics": "corgi topic create",
        "/groups": "--group NAME",
        "/queues": "--kind inboxes",
        "/dead-letters": "corgi dev --demo",
        "/mirrors": "corgi mirror run",
        "/cluster": "corgi node invite",
        "/node?id=1": "Do not stop this node",
        "/access": "corgi cluster init",
    }
    for address, hint in hints.items():
        await page_with(site.http, address, hint)
    assert "default-src 'none'" in (await site.http.get("/")).headers["content-security-policy"]


async def test_node_page_shows_memory_by_use(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = MemoryLimit(FailureDetector(NodeId(1), (), 1.0, None), lambda *_: None)  # type: ignore[arg-type]
    memory.update(MemoryReading(70 * MIB, 90 * MIB, 512 * MIB), {"dedup_ids": 30 * MIB})
    counters = memory.counters()
    monkeypatch.setattr(MemoryLimit, "counters", lambda _: counters)  # an embedded node reads no memory
    async with embedded_site() as site:
        for text in ("512 MiB, of which 90 MiB", 'deduplication IDs</td><td class="num">30 MiB', "40 MiB"):
            await page_with(site.http, "/node?id=1", text)


async def test_node_page_shows_object_storage(monkeypatch: pytest.MonkeyPatch) -> None:
    gauges = {"tiered_remote_bytes": 700 * MIB, "upload_lag_bytes": 9 * MIB, "upload_lag_seconds": 400}
    monkeypatch.setattr(Offloading, "gauges", lambda _: gauges)
    async with embedded_site() as site:
        for text in ("In object storage</dt><dd>700 MiB", "400 s late"):
            await page_with(site.http, "/node?id=1", text)
        await page_with(site.http, "/", "behind with uploads")


async def test_a_form_needs_its_csrf_token_and_a_deletion_the_typed_name(site: Site) -> None:
    assert (await site.http.post("/topics", data={"name": "a", "csrf": "0" * 64})).status_code == 403
    assert await site.mq.topics.list() == []
    assert "Created a." in (await submit(site.http, "/topics", name="a")).text
    assert "Created b." in (await submit(site.http, "/topics", name="b", kind="jobs")).text
    assert (await site.mq.topics.describe("b")).config["priorities"] == "10"
    await site.mq.topics.delete("b")
    assert "Published." in (await submit(site.http, "/topic/publish?name=a", value="[1]", headers="h=v")).text
    await submit(site.http, "/topic/alter?name=a&setting=retention_ms&value=1d")
    assert (await site.mq.topics.describe("a")).config["retention_ms"] == "86400000"
    assert "1 message and" in (await site.http.get("/topic/delete?name=a")).text
    assert (await submit(site.http, "/topic/delete?name=a", typed="b")).status_code == 400
    assert "Deleted a." in (await submit(site.http, "/topic/delete?name=a", typed="a")).text
    assert await site.mq.topics.list() == []


async def test_bad_addresses_get_an_explanation(site: Site) -> None:
    async def failed_page(address: str) -> httpx.Response | None:
        response = await site.http.get(address)
        return None if response.is_success else response  # a page is shown as loading until its query has ended

    await site.mq.topics.create("a")
    for address, status in {
        "/topic?name=b": 404,
        "/topic?name=%ff": 400,
        "/topic?name=a&cursor=x": 400,
        "/topic?name=a&since=soon": 400,
        "/message?topic=a&partition=0&offset=" + "9" * 5_000: 400,
        "/message?topic=a&partition=0&offset=7": 410,
        "/group?name=b": 404,
        "/node?id=9": 404,
        "/dead-letters?topic=a&group=b": 404,
    }.items():
        response = await eventually(partial(failed_page, address), address)
        assert (response.status_code, "What to do" in response.text) == (status, True), address


@pytest.mark.parametrize("filtered", [False, True])
async def test_a_search_in_many_steps_returns_each_match_once(
    site: Site, monkeypatch: pytest.MonkeyPatch, filtered: bool
) -> None:
    for name, value in {"PARTITIONS_AT_ONCE": 2, "STEP_S": 0.0, "ROUND_BYTES": 300}.items():
        monkeypatch.setattr(search, name, value)
    await site.mq.topics.create("a", partitions=3)
    for first in range(0, 120, 12):
        await site.mq.publish_many(
            "a", [corgi.Message(value=b"v%d;" % n, partition=n % 3) for n in range(first, first + 12)]
        )
    found: list[int] = []
    address = "/topic?name=a" + "&text=V1" * filtered
    while address:
        page = (await site.http.get(address)).text
        found += map(int, re.findall(r"v(\d+);", page))
        address = link(page, "cursor=") if 'id="continue"' in page else ""
    assert sorted(found) == [n for n in range(120) if not filtered or str(n).startswith("1")]


async def test_lag_is_the_age_of_the_oldest_unfinished_message(site: Site) -> None:
    await site.mq.topics.create("a")
    await site.mq.publish("a", b"")
    await consume(site.mq, "a", "g", 1)
    await site.mq.publish("a", b"", key="late-key", timestamp=int(time.time() - 2.505 * 3_600) * 1000)
    page = await page_with(site.http, "/group?name=g", "2 h 30 min behind")
    assert "No consumers" in page
    assert "late-key" in page
    await page_with(site.http, "/", "g is 2 h 30 min behind")


async def test_action_covers_one_error_and_no_later_dead_letter(site: Site) -> None:
    async def fail(*errors: str) -> None:
        for error in errors:
            await site.mq.publish("a", error, headers={"error": error.encode()})
        await consume(site.mq, "a", "g", len(errors))

    await site.mq.topics.create("a")
    await fail("no user 1", "disk full", "no user 2")
    address = link(
        await page_with(site.http, "/dead-letters", "3 dead letters, 2 distinct errors"), "action=drop&error="
    )
    question = (await site.http.get(address)).text
    assert "Drop 2 dead letters?" in question
    await fail("no user 3")
    done = await site.http.post(address, data=hidden_fields(question), follow_redirects=True)
    assert "Dropped 2 dead letters." in done.text
    assert [one.value async for one in site.mq.dead_letters("a", group="g").unresolved()] == [
        b"disk full",
        b"no user 3",
    ]


async def test_hostile_strings_stay_text_in_pages_and_downloads(site: Site) -> None:
    await site.mq.topics.create("a", queues=True)
    key = HOSTILE.encode() + b"\xff\x00\r\n"
    headers = dict.fromkeys(("error", HOSTILE, "task", "argsrepr"), HOSTILE.encode())
    await site.mq.publish("a", HOSTILE, key=key, headers=headers)
    await consume(site.mq, "a", HOSTILE, 1)
    await site.mq.publish("a", HOSTILE, key=key)
    letters = await page_with(site.http, "/dead-letters", "1 dead letter, 1 distinct")
    for address in (
        "/", "/topics", "/groups", "/dead-letters", link(letters, "/dead-letters/error"), link(letters, "action=retry"),
        url("/topic", name="a", key=key), url("/group", name=HOSTILE), url("/group/delete", name=HOSTILE),
        url("/message", topic="a", partition=0, offset=0),
    ):  # fmt: skip
        page = await page_with(site.http, address, "&lt;script&gt;")
        assert not re.search("<script>|<img src=x|\u202e|\x00", page), address
    assert "0@1" in (await site.http.get(url("/topic", name="a", key=key))).text
    for address in (link(letters, "/dead-letters/csv"), "/topic/csv?name=a"):
        rows = list(csv.DictReader(io.StringIO((await site.http.get(address)).text)))
        assert rows
        assert all(row["key"].startswith("'=1+1") and row["value"].startswith("'=1+1") for row in rows)


async def test_timers_and_schedules_are_listed_and_cancelled(site: Site) -> None:
    await site.mq.topics.create("a")
    await site.mq.publish("a", b"", delay="2h")
    await site.mq.schedules.put("nightly", "a", b"", cron="0 3 * * *")
    await page_with(site.http, "/scheduled", "0 3 * * *")
    page = await page_with(site.http, "/scheduled", "The next 1 of 1")
    await page_with(site.http, link(page, "/message?"), "Delayed message")
    await submit(site.http, link(page, "/scheduled/cancel"))
    await submit(site.http, link(page, "/scheduled/delete"))
    assert ((await site.mq.timers.list()).total, list(await site.mq.schedules.list())) == (0, [])


async def test_a_queue_is_paused_resumed_and_purged(site: Site) -> None:
    await site.mq.topics.create("a", queues=True)
    await site.mq.publish_many("a", [("k", b"1"), ("k", b"2"), ("other", b"3")])
    await site.mq.groups.create("g", "a")
    control = "/queues/control?topic=a&group=g&key=k&action="
    assert "This queue is paused" in (await submit(site.http, control + "pause")).text
    assert "This queue is paused" not in (await submit(site.http, control + "resume")).text
    assert "Purged 2 messages." in (await submit(site.http, control + "purge")).text
    assert (await site.mq.queues.list("a", group="g")).total == 1


@pytest.mark.parametrize(("queues", "may_publish"), [(True, False), (False, True), (False, False)])
async def test_a_consumer_retries_its_dead_letters_with_its_own_permissions(queues: bool, may_publish: bool) -> None:
    async with (
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
        gateway_for(broker.servers) as (_, http),
    ):
        await mq.topics.create("a", queues=queues or None)
        await mq.users.add("ann", password="ann-secret", consume=["a"], groups=["g"], publish=["a"] * may_publish)
        await mq.publish("a", b"order", key="k", headers={"error": b"declined"})
        await consume(mq, "a", "g", 1)
        http.headers["authorization"] = f"Bearer {(await mq.tokens.create('ann')).secret}"
        page = await page_with(http, "/dead-letters", "1 dead letter, 1 distinct")
        done = await submit(http, link(page, "action=retry"))
        assert "Retried 1 dead letter." in done.text
        assert not [one async for one in mq.dead_letters("a", group="g").unresolved()]
        assert len([one async for one in mq.replay("a")]) == 1
        async with corgi.connect(broker.servers, user="ann", password="ann-secret") as ann:
            assert (await ann.run(lambda _: None, "a", group="g", until_idle=True)).handled == 1


async def test_jobs_without_a_key_are_listed_among_the_queues(site: Site) -> None:
    await site.mq.topics.create("a", queues=True, priorities=2)
    await site.mq.publish("a", b"", priority=1)
    await page_with(site.http, "/queues?topic=a&group=g", "(without a key)")


async def test_the_mirrors_page_shows_lag_and_problems(site: Site) -> None:
    target = Target(site.mq._shell)
    await target.create("copy", 1, {"mirror": "following", "mirror_source": "kafka-1:9092"}, -1)
    info = (await target.topics())["copy"]
    overview = MirrorOverview((Finding("invoices", "missing", "not a copy"),), (Finding("billing", "unreadable"),))
    report = MirrorReport("m", overview=overview)
    entry = MirrorEntry(info.topic, 0, source_end=1234, problem="<b>", stop=True, report=report)
    await target.write([Write(info.groups[0], entry)])
    page = await page_with(site.http, "/mirrors", "kafka-1:9092")
    assert all(text in page for text in ("Stopped", "1,234", "partition 0: &lt;b&gt;", "invoices", "Unreadable"))


async def test_lists_mark_paused_keys(site: Site) -> None:
    await site.mq.topics.create("mail", queues=True, partitions=1)
    await site.mq.publish_many("mail", [("ada", b"1"), ("bob", b"2")])
    await site.mq.groups.create("g", "mail")
    await site.mq.queues.pause("mail", group="g", key="ada")
    for address in ("/queues?topic=mail&group=g", "/queues/jobs?topic=mail&group=g&state=ready"):
        rows = re.findall(r"<tr.*?</tr>", await page_with(site.http, address, "Paused"), re.DOTALL)
        marks = {(key, "Paused" in row) for row in rows for key in ("ada", "bob") if f">{key}<" in row}
        assert marks == {("ada", True), ("bob", False)}
    await page_with(site.http, "/message?topic=mail&partition=0&offset=0", "<strong>Paused</strong>")
