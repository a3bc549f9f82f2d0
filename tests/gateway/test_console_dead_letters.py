"""Tracebacks and SQS dead-letter queues in the console, and what it says when it cannot count dead letters."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator

import pytest
from console_support import HOSTILE, fail_with_traceback, link, page_with, sqs_queues, submit
from gateway_support import Site, embedded_site, gateway_for

import corgi
from corgi.cli.main import main
from corgi.gateway.console.formats import url
from corgi.gateway.console.pages import dead_letters
from corgi.testing.embedded import Broker

pytestmark = pytest.mark.long


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with embedded_site() as running:
        yield running


async def fail(mq: corgi.Corgi, topic: str, group: str, *values: str) -> None:
    await mq.publish_many(topic, [("k", value) for value in values])
    await fail_with_traceback(mq, topic, group, len(values))


@pytest.mark.parametrize("kind", ["queues", "plain", "sqs"])
async def test_a_traceback_is_shown_as_text(site: Site, kind: str) -> None:
    await (sqs_queues(site.mq, "b", "a") if kind == "sqs" else site.mq.topics.create("a", queues=kind == "queues"))
    await fail(site.mq, "a", "sqs", HOSTILE)
    address = link(await page_with(site.http, "/dead-letters", "1 dead letter, 1 distinct"), "/dead-letters/error")
    [letter] = (await site.mq.dead_letters("a", group="sqs").page()).items
    assert f"error={letter.error_kind}" in address
    places = [letter] if kind == "sqs" else [letter, letter.origin]  # the original of an SQS message is deleted
    for one in (address, *[url("/message", topic=at.topic, partition=at.partition, offset=at.offset) for at in places]):
        page = await page_with(site.http, one, "in look_up_customer")
        assert page.count("in look_up_customer") == 1
        assert not re.search("<script>|<img src=x|\u202e", page), one


async def test_a_shared_dead_letter_queue_counts_once_and_each_source_has_its_own_letters(site: Site) -> None:
    await sqs_queues(site.mq, "failures", "mail", "video")
    await fail(site.mq, "mail", "sqs", "no user 1", "no user 2")
    await fail(site.mq, "video", "sqs", "no codec")
    await site.mq.publish("failures", b"sent directly")

    await page_with(site.http, "/", "4 dead letters in sqs")
    assert (await site.mq.queues.stats("mail", group="sqs")).dead == 4
    await page_with(site.http, "/dead-letters?topic=video&group=sqs", "which also holds 3 messages from elsewhere")
    page = await page_with(site.http, "/dead-letters?topic=mail&group=sqs", "2 dead letters, 1 distinct error")
    await page_with(site.http, link(page, "action=drop"), "are deleted from failures")
    assert "Retried 2 dead letters." in (await submit(site.http, link(page, "action=retry&error="))).text
    assert (await site.mq.queues.stats("mail", group="sqs")).ready == 2

    await site.mq.dead_letters("video", group="sqs").drop()
    page = await page_with(site.http, "/dead-letters", "which also holds 1 message from elsewhere")
    assert "Nothing to do" not in page
    await site.mq.queues.purge_all("failures", group="sqs")
    await page_with(site.http, "/dead-letters", "Nothing to do")


async def test_a_queue_that_nobody_has_polled_shows_its_counts(site: Site) -> None:
    await sqs_queues(site.mq, "idle")
    await site.mq.publish_many("idle", [b"job"] * 7)
    await page_with(site.http, "/queues", 'class="num">7</td>')


async def test_letters_are_shown_after_their_dead_letter_queue_was_deleted(site: Site) -> None:
    await sqs_queues(site.mq, "failures", "mail")
    await site.mq.topics.delete("failures")
    await fail(site.mq, "mail", "sqs", "no user")
    await page_with(site.http, "/dead-letters", "1 dead letter, 1 distinct")


async def test_a_long_action_shows_its_progress(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.mq.topics.create("a", queues=True)
    await fail(site.mq, "a", "g", "no user")
    page = await page_with(site.http, "/dead-letters", "1 dead letter, 1 distinct")
    monkeypatch.setattr(dead_letters, "JOB_WAIT_S", 0.0)
    monkeypatch.setattr(corgi.DeadLetters, "retry", lambda *_: asyncio.Event().wait())
    assert "Retrying in a: 0 of 1" in (await submit(site.http, link(page, "action=retry"))).text


async def test_a_user_who_may_not_count_dead_letters_gets_no_all_clear(capsys: pytest.CaptureFixture[str]) -> None:
    async with (
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
        gateway_for(broker.servers) as (_, http),
    ):
        await sqs_queues(mq, "failures", "a")
        await mq.users.add("ann", password="ann-secret", consume=["a"], groups=["sqs"])
        await fail(mq, "a", "sqs", "no user")
        http.headers["authorization"] = f"Bearer {(await mq.tokens.create('ann')).secret}"
        page = await page_with(http, "/dead-letters", "There may be dead letters")
        assert "Nothing to do" not in page
        await page_with(http, "/", "or more")
        page = await page_with(http, "/queues", 'class="num">0</td>')
        assert 'class="num">–</td></tr>' in page

        address = f"corgi://ann:ann-secret@{broker.servers}"
        assert await asyncio.to_thread(main, ["queue", "stats", "a", "--group", "sqs", "--cluster", address]) == 0
        out, err = capsys.readouterr()
        assert (out.split()[-1], "dead letters are not counted" in err) == ("unknown", True)


@pytest.mark.parametrize("interface", ["console", "http", "command"])
async def test_plain_topic_letter_is_retried_for_its_group(site: Site, interface: str) -> None:
    await site.mq.topics.create("a")
    await fail(site.mq, "a", "g", "no user")
    if interface == "console":
        page = await page_with(site.http, "/dead-letters", "1 dead letter, 1 distinct")
        await page_with(site.http, link(page, "action=retry"), "to g only")
        assert "Retried 1 dead letter." in (await submit(site.http, link(page, "action=retry"))).text
    elif interface == "http":
        done = await site.http.post("/v1/topics/a/dead-letters/resolve?group=g", json={"action": "retry"})
        assert done.json() == {"resolved": 1, "remaining": 0}
    else:
        command = sys.executable, "-m", "corgi", "dlq", "retry", "a", "g", "--cluster", site.mq.servers
        assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0
    assert (await site.mq.run(lambda _: None, "a", group="g", until_idle=True)).handled == 1
    assert len([message async for message in site.mq.replay("a")]) == 1
