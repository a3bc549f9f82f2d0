"""A mirror and a promotion need the steps of a topic, but only once it has some."""

import asyncio
from functools import partial

import pytest
from mirror_fixture import false_on_error, two_clusters

import corgi
from corgi.cli.main import main
from corgi.mirror.freezing import Freezing
from corgi.mirror.plan import pattern
from results_support import error_of
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

WITHOUT_STEPS = pattern(["jobs"], [r"jobs\.steps"])


@pytest.fixture
async def world():
    async with two_clusters(native=True) as world:
        await world.source.topics.create("jobs", kind="tasks")
        yield world


async def create_steps(mq: corgi.Corgi):
    assert await (await mq.submit("jobs", b"")).send("approval", True)


async def until_status(world, expected):
    async def check():
        states = {topic.name: topic.protected or topic.state for topic in await world.target.mirrors()}
        return states == dict.fromkeys(("jobs", "jobs.results", "jobs.batches"), True) | expected

    await eventually(partial(false_on_error, check))


async def status_code(world):
    return await asyncio.to_thread(main, ["mirror", "status", "--cluster", world.target_broker.servers])


async def test_steps_that_do_not_exist_are_not_missed(world, capsys):
    async with world.mirror(WITHOUT_STEPS):
        await until_status(world, {})
        await status_code(world)
        promotion = await world.promote(catch_up_s=PATIENCE_S)
    assert (promotion.problems, promotion.warnings, promotion.notes) == ([], [], [])
    assert "steps" not in "".join([*capsys.readouterr(), *world.said])


async def test_omitted_steps_are_missing_and_refuse_a_promotion(world, capsys):
    await create_steps(world.source)
    async with world.mirror(WITHOUT_STEPS):
        await until_status(world, {"jobs.steps": "missing"})
        assert await status_code(world) == 3
        assert "jobs.steps" in "".join(capsys.readouterr())
        error = await error_of(world.promote(catch_up_s=PATIENCE_S))
    assert error.code == "promotion-refused"
    assert "need jobs.steps" in error.message


async def test_first_step_just_before_the_freeze_refuses_a_promotion(world, monkeypatch):
    freeze = Freezing.freeze

    async def freeze_later(*arguments, **options):
        await create_steps(world.source)
        return await freeze(*arguments, **options)

    monkeypatch.setattr(Freezing, "freeze", freeze_later)
    async with world.mirror(WITHOUT_STEPS):
        await until_status(world, {})
        error = await error_of(world.promote(catch_up_s=PATIENCE_S))
    assert "need jobs.steps" in error.message


async def test_standby_keeps_the_names_of_jobs(world):
    delays = {"ready": None, "delayed": "1h"}
    for name, delay in delays.items():
        await world.source.submit("jobs", b"", name=name, delay=delay)
    async with world.mirror(pattern(["jobs"], [])):
        await until_status(world, {"jobs.steps": True})
        await world.promote(catch_up_s=PATIENCE_S)
    for name in delays:
        job = await world.target.submit("jobs", b"", name=name, key="other")
        assert (job.duplicate, (await job.status()).state) == (True, name)
