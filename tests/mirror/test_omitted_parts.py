"""A mirror selects the parts of a queue, names the excluded ones, and copies a consumer group's resolved letters."""

import asyncio
import json
from collections.abc import AsyncIterator
from functools import partial

import pytest
from mirror_fixture import MirrorFixture, committed, false_on_error, two_clusters

from corgi import CorgiError, Verdict
from corgi.cli.main import main
from corgi.mirror.omitted_parts import parts_left_behind, with_part_notes
from corgi.mirror.plan import Selection, pattern
from corgi.mirror.target import Target
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

DEAD = "invoices.dead.billing"
WITHOUT_LETTERS = pattern(["invoices"], [DEAD])


@pytest.fixture
async def world() -> AsyncIterator[MirrorFixture]:
    """Yield a source whose queue has one dead letter."""
    async with two_clusters(native=True) as world:
        mq = world.source
        await mq.topics.create("invoices", kind="jobs", partitions=1, cleanup="settled", cleanup_groups=["billing"])
        await mq.publish("invoices", b"unpaid")
        [job] = await mq.leases.receive("invoices", group="billing", wait=PATIENCE_S)
        await mq.leases.settle("invoices", [Verdict(job.receipt, "reject")])
        yield world


async def protected(world: MirrorFixture, *topics: str) -> None:
    async def check() -> bool:
        return all([(await world.state(topic)).protected for topic in topics])

    await eventually(partial(false_on_error, check))


async def test_a_queue_is_mirrored_and_promoted_with_its_parts(world: MirrorFixture) -> None:
    await world.source.topics.create("failed", kind="jobs", partitions=1)
    redrive = {"cleanup": "settled", "cleanup_groups": ["mail"], "redrive_topic": "failed", "redrive_attempts": 3}
    await world.source.topics.create("mails", kind="jobs", partitions=1, results="1d", **redrive)
    for name in ("invoices.results", "other"):
        await world.source.topics.create(name, partitions=1)
    parts = [DEAD, "failed", "mails.batches", "mails.results"]
    async with world.mirror("invoices|mails"):
        await protected(world, "invoices", "mails", *parts)
        assert (await world.promote("invoices", catch_up_s=PATIENCE_S)).topics == ["invoices", DEAD]
        assert (await world.promote("mails", catch_up_s=PATIENCE_S)).topics == sorted(["mails", *parts[1:]])
    assert {"invoices.results", "other"}.isdisjoint(await Target(world.target._shell).topics())


async def test_excluded_dead_letters_are_named(world: MirrorFixture, capsys: pytest.CaptureFixture[str]) -> None:
    async def command(name: str) -> dict:
        arguments = ["mirror", name, "--output", "json", "--cluster", world.target_broker.servers]
        assert await asyncio.to_thread(main, arguments) == 0
        return json.loads(capsys.readouterr().out)

    target = Target(world.target._shell)
    async with world.mirror(WITHOUT_LETTERS):
        await protected(world, "invoices")
        await world.heard(DEAD)
        [status] = (await command("status"))["topics"]
    copies = list((await target.topics()).values())
    without_source = await parts_left_behind(target, copies, ["invoices"], None)
    with pytest.raises(CorgiError, match=f"{DEAD} were not copied"):
        await world.promote()
    promotion = await world.promote(force=True)
    for [note] in (status["notes"], without_source, promotion.notes):
        assert DEAD in note
    assert promotion.problems == []


async def test_resolved_letters_follow_their_consumer_group(world: MirrorFixture) -> None:
    await world.commit("billing.replay", 1, DEAD)
    await world.source.topics.create("invoices.log", partitions=2)
    await world.fill("invoices.log", 3)
    await world.commit("billing.replay", 2, "invoices.log")
    async with world.mirror("invoices.*", "billing"):
        await protected(world, "invoices", DEAD, "invoices.log")
        await world.has_offsets("billing.replay", {0: 1})
        status = with_part_notes(await world.target.mirrors(), await Target(world.target._shell).topics())
    assert [note for topic in status for note in topic.notes] == []
    assert (await world.promote()).notes == []
    units = (await world.target.groups.describe("billing.replay")).units
    assert [unit.topic for unit in units if unit.checkpoint >= 0] == [DEAD]
    assert await committed(world.target, "billing.replay") == {0: 1}
    assert [letter async for letter in world.target.dead_letters("invoices", group="billing").unresolved()] == []


async def test_promotion_without_the_dead_letters_needs_force(world: MirrorFixture) -> None:
    async with world.mirror():
        await protected(world, "invoices", DEAD)
        with pytest.raises(CorgiError, match="stays read-only"):
            await world.promote(WITHOUT_LETTERS, catch_up_s=PATIENCE_S)
        [note] = (await world.promote(WITHOUT_LETTERS, catch_up_s=PATIENCE_S, force=True)).notes
    assert DEAD in note


@pytest.mark.parametrize(
    ("include", "exclude", "is_selected"),
    [
        (["billing"], [], True),
        (["billing"], ["mail"], True),
        (["billing"], [r".*\.replay"], False),
        (["mail"], [], False),
        ([], ["billing"], True),
    ],
)
def test_selection_of_a_bookkeeper(include: list[str], exclude: list[str], is_selected: bool) -> None:
    assert Selection(groups=pattern(include, exclude)).has_offsets("billing.replay", DEAD) == is_selected
