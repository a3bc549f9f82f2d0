"""Which claims in the journal of a stored outbox are valid, and how it reacts to a topic that changes."""

import asyncio
import dataclasses

import pytest
from msgspec.structs import replace

import corgi
from corgi.contrib.stored_outbox.journal import Journal
from corgi.contrib.stored_outbox.rows import Claim, Mark, Position

pytestmark = pytest.mark.long

TOPIC = "corgi-outbox.shop"


@pytest.fixture
def mq(virtual_cluster):
    return virtual_cluster.run(corgi.connect(virtual_cluster.servers).__aenter__())


def claim(run_id, *tokens):
    return Claim(Mark(run_id, "", 1, 0), tokens, tokens)


def after(position):
    return position._replace(offset=position.offset + 1)


async def valid_claims(journal, last, start=Position()):  # noqa: B008
    return [one.mark.run_id async for page in journal.pages(start, last) for one in page.claims]


async def test_claim_is_valid_unless_an_entry_since_its_base_names_a_row(mq):
    journal = Journal(mq, "shop")
    base = after(await journal.open())
    await journal.claim(base, claim("first", 1, 2))
    await journal.claim(base, claim("overlapping", 2, 3))
    await journal.claim(base, claim("disjoint", 4))
    await journal.claim(base._replace(journal="another"), claim("of another journal", 5))
    fenced_at = await journal.fence(6)
    await journal.claim(base, claim("fenced", 6))
    last = await journal.claim(after(fenced_at), claim("read again", 1))
    for reader in (journal, Journal(mq, "shop")):
        assert await valid_claims(reader, last) == ["first", "disjoint", "read again"]


async def test_claim_is_invalid_once_an_entry_since_its_base_is_deleted(mq, virtual_cluster):
    journal = Journal(mq, "shop")
    base = after(await journal.open())
    await journal.claim(base, claim("first", 1))
    await mq.topics.alter(TOPIC, retention_ms=60_000)
    await asyncio.sleep(1)  # before its first check of the date, a node takes the leap for an outage
    virtual_cluster.leap(100)
    await asyncio.sleep(5)
    last = await journal.claim(base, claim("second", 1))
    assert await valid_claims(Journal(mq, "shop"), last) == []


async def test_replaced_journal_is_not_read_from_the_cache(mq):
    stale = Journal(mq, "shop")
    last = await stale.claim(after(await stale.open()), claim("old", 1))
    await mq.topics.delete(TOPIC)
    current = await Journal(mq, "shop").open()
    with pytest.raises(corgi.CorgiError, match="created again"):
        await valid_claims(stale, last, start=current)
    assert stale.identity is None


async def test_read_that_ends_early_fails(mq):
    journal = Journal(mq, "shop")
    with pytest.raises(corgi.CorgiError, match="not readable yet"):
        await valid_claims(journal, after(await journal.open()))


@pytest.mark.parametrize("event", ["spooled", "replaced"])
async def test_entry_without_a_certain_position_fails(mq, monkeypatch, event):
    async def publish(*arguments, **options):
        if event == "spooled":
            return replace(await original(*arguments, **options), offset=-1)
        await mq.topics.delete(TOPIC)
        await mq.topics.create(TOPIC)
        return await original(*arguments, **options)

    journal, original = Journal(mq, "shop"), type(mq).publish
    base = after(await journal.open())
    monkeypatch.setattr(type(mq), "publish", publish)
    with pytest.raises(corgi.CorgiError, match="outcome-unknown"):
        await journal.claim(base, claim("run", 1))


async def connect_before_founding(cluster):
    """Return a client that has connected while the nodes had no incarnation, as on their first start."""
    nodes = [cluster.nodes.process_of(member).node for member in cluster.nodes.members]
    founded = [node.options for node in nodes]
    for node in nodes:
        node.options = dataclasses.replace(node.options, cluster_incarnation=None)
    mq = await corgi.connect(cluster.servers)
    await asyncio.sleep(1)
    for node, options in zip(nodes, founded, strict=True):
        node.options = options
    return mq


async def test_journal_keeps_its_identity_after_the_founding(virtual_cluster):
    early = await connect_before_founding(virtual_cluster)
    journal = Journal(early, "shop")
    base = after(await journal.open())
    with pytest.raises(corgi.CorgiError, match="unknown-topic"):
        await early.publish("absent", b"")  # this refreshes the metadata
    assert await valid_claims(journal, await journal.claim(base, claim("run", 1))) == ["run"]


async def test_relays_from_before_and_after_the_founding_agree_on_claims(mq, virtual_cluster):
    journals = [Journal(client, "shop") for client in (await connect_before_founding(virtual_cluster), mq)]
    base, other_base = map(after, await asyncio.gather(*[journal.open() for journal in journals]))
    await journals[0].claim(base, claim("early", 1))
    await journals[1].claim(other_base, claim("late", 2))
    for journal in journals:
        assert await valid_claims(journal, await journal.fence(3)) == ["early", "late"]
