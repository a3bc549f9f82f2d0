"""A flow takes the path of plain asyncio, and has its effects, also if it is replayed after every entry."""

import asyncio
import random

import pytest

import corgi
from corgi.client.consume.retry_policy import Waiting
from corgi.client.flows.replay.flow import Flow
from effort import CAMPAIGN
from model.flows.replays import PlainJob, Story, child_work, draw_program

pytestmark = pytest.mark.long
PROGRAMS = 40  # in each test
SEEDS = range(25 if CAMPAIGN else 1)


async def plain_stories(seed):
    chance, stories = random.Random(seed), []
    while len(stories) < PROGRAMS:
        drawn = [(Story(draw_program(chance)), PlainJob()) for _ in range(2 * PROGRAMS)]
        await asyncio.gather(*[story.run(job, None, job.send) for story, job in drawn])
        stories += [story for story, _ in drawn if not story.has_ties()]
    return stories[:PROGRAMS]


def replay_after_every_entry(monkeypatch):
    async def update_and_replay(flow, *entries, **options):
        await update(flow, *entries, **options)
        if entries and not flow.turns.is_closed:
            flow.interrupt(Waiting(0))
            raise asyncio.CancelledError

    update = Flow.update
    monkeypatch.setattr(Flow, "update", update_and_replay)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("replays", ["after waits", "after every entry"])
async def test_flow_has_the_path_and_the_effects_of_plain_asyncio(virtual_cluster, monkeypatch, replays, seed):
    app = corgi.App("replays", connection=corgi.connect(virtual_cluster.servers), concurrency=8 * PROGRAMS)
    child, expected = app.job()(child_work), await plain_stories(seed)
    stories, sending, stop = [Story(story.program) for story in expected], [], asyncio.Event()

    async def send(number, name, seconds):
        await asyncio.sleep(seconds)
        await jobs[number].send(name, name)

    @app.job(attempts=1)
    async def flow(number: int, job: corgi.Context) -> None:
        def send_later(name, seconds):
            loop.call_soon(lambda: sending.append(asyncio.create_task(send(number, name, seconds))))

        await stories[number].run(job, child, send_later)

    if replays == "after every entry":
        replay_after_every_entry(monkeypatch)
    loop, jobs = asyncio.get_running_loop(), [await flow.submit(number) for number in range(PROGRAMS)]
    worker = asyncio.create_task(app.run(stop=stop))
    try:
        await asyncio.gather(*[job.result("30m") for job in jobs])
    finally:
        stop.set()
        await asyncio.gather(worker, *sending)
    for story, plain in sorted(zip(stories, expected, strict=True), key=lambda pair: len(pair[1].ends)):
        assert (story.effects, story.paths) == (plain.effects, plain.paths), f"{story}\ninstead of\n{plain}"
