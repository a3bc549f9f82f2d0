"""The result backend's chords and large task bodies, without a worker process."""

import asyncio
from collections.abc import Iterator
from typing import Any

import celery
import celery_tasks
import pytest
from celery import Celery, chord, group
from celery.app.task import Context
from celery.exceptions import ChordError
from kombu.exceptions import KombuError

import corgi
from corgi.contrib import jobs
from corgi.contrib.celery import bodies, chords
from corgi.contrib.celery.scratch import ABANDONED_S
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]


@pytest.fixture
def prefix(name: str) -> str:
    return name[-60:].strip("-")


@pytest.fixture
def app(servers: str, prefix: str) -> Iterator[Celery]:
    with celery_tasks.create(f"corgi://{servers}/{prefix}") as own:
        yield own
    jobs.close_clients()


def take(app: Celery) -> Any:
    with app.connection() as connection:
        return app.amqp.queues["celery"](connection).get(no_ack=True, accept={"application/json"})


def finish(app: Celery, message: Any, result: object = None) -> None:
    """Store the outcome of an `echo` task, as a worker does."""
    args, _, embedded = message.payload
    app.backend.mark_as_done(message.headers["id"], result or args[0], Context(message.headers | embedded))


def unsettled(servers: str, topic: str) -> int:
    with corgi.connect_sync(servers) as mq:
        return mq.queues.stats(topic, group=jobs.GROUP).ready


@pytest.mark.parametrize("from_0_3", [False, True])
def test_records_outlast_result_expires_until_the_chord_ends(
    app: Celery, servers: str, prefix: str, from_0_3: bool
) -> None:
    app.conf.result_expires, echo, topic = 1, app.tasks["echo"], f"{prefix}-chords"
    with corgi.connect_sync(servers) as mq:
        if from_0_3:
            mq.topics.create(topic, queues=True, retention_ms=1000)
        chord([echo.s(1), echo.s(2)], echo.s()).delay()
        config = mq.topics.describe(topic).config
    assert (config["cleanup"], int(config["retention_ms"])) == ("settled", ABANDONED_S * 1000)
    finish(app, take(app))
    assert unsettled(servers, topic) == 3
    finish(app, take(app))
    assert take(app).payload[0] == [[1, 2]]
    eventually_sync(lambda: not unsettled(servers, topic))


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="needs Celery 5.7: earlier, a nested group has its header's id")
def test_a_nested_header_keeps_its_structure_after_its_results_expire(app: Celery) -> None:
    app.conf.result_expires, echo = 0.001, app.tasks["echo"]
    chord([echo.s(1), echo.s(2) | group(echo.si(3), echo.si(4))], echo.s()).delay()
    finish(app, take(app))
    link = take(app)
    app.signature(link.payload[2]["chain"][-1]).delay(2)
    finish(app, take(app))
    finish(app, take(app))
    assert take(app).payload[0] == [[1, [3, 4]]]


def test_a_chord_fails_if_results_are_missing(app: Celery, servers: str, prefix: str) -> None:
    echo = app.tasks["echo"]
    result = chord([echo.s(1), echo.s(2)], echo.s()).delay()
    first = take(app)
    with corgi.connect_sync(servers) as mq:  # a part whose result has been deleted
        mq.publish(f"{prefix}-chords", chords.PART + first.headers["id"].encode(), key=first.headers["group"])
    finish(app, take(app))
    with pytest.raises(ChordError, match="only 1 of 2 results"):
        app.AsyncResult(result.id).get(PATIENCE_S)
    assert take(app) is None


def test_repeated_records_count_once() -> None:
    tally = chords.Tally()
    for offset, record in enumerate([b"s1", b"aextra", b"aextra", b"pfirst", b"pfirst", b"pextra"]):
        assert tally.last_part is None
        tally.apply(offset, record)
    assert tally.last_part == b"extra"


@pytest.mark.parametrize("kept_parts_min", [1, 100])
def test_a_chord_that_another_process_ends_leaves_memory(
    servers: str, prefix: str, monkeypatch: pytest.MonkeyPatch, kept_parts_min: int
) -> None:
    monkeypatch.setattr(chords, "SWEEP_S", 0.01)
    monkeypatch.setattr(chords, "KEPT_PARTS_MIN", kept_parts_min)
    client = jobs.client_for(servers)
    one, other = (chords.Chords(client, prefix, 60) for _ in range(2))

    async def run(mq: corgi.Corgi) -> None:
        await one.set_size(mq, "chord", 2)
        assert await one.finish_part(mq, "chord", "a", b"1") is None
        if kept_parts_min > 1:
            await eventually(lambda: not one.tallies)
        else:
            await asyncio.sleep(5 * chords.SWEEP_S)  # sweeps must keep it
            assert one.tallies
        header = await other.finish_part(mq, "chord", "b", b"2")
        assert header == (2, [b"1", b"2"], None)
        await other.end(mq, "chord", header)

    client.call(run)
    eventually_sync(lambda: not one.tallies and not other.tallies)
    jobs.close_clients()


def test_ending_a_chord_keeps_the_records_of_its_next_use(servers: str, prefix: str) -> None:
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(prefix, queues=True, cleanup="settled", cleanup_groups=[jobs.GROUP])
        offsets = [mq.publish(prefix, b"", key="chord").offset for _ in range(3)]
        assert mq.queues.purge(prefix, "chord", group=jobs.GROUP, until=offsets[1]) == 2
        assert [message.offset for message in mq.queues.peek(prefix, "chord", group=jobs.GROUP)] == offsets[2:]


def test_results_above_the_record_limit_reach_the_body(app: Celery) -> None:
    echo, results = app.tasks["echo"], [letter * 3 * 2**20 for letter in "abc"]
    chord([echo.s(n) for n in range(3)], echo.s()).delay()
    for result in results:
        finish(app, take(app), result)
    complete = take(app).payload[0] == [results]
    assert complete


@pytest.mark.parametrize("options", [{"countdown": ABANDONED_S}, {"exchange": "all", "routing_key": "x"}])
def test_a_large_body_is_refused_if_its_pieces_could_be_lost(app: Celery, options: dict[str, Any]) -> None:
    with app.connection() as connection:
        connection.default_channel.exchange_declare("all", "fanout")
    with pytest.raises(KombuError, match="record-too-large"):
        app.tasks["echo"].apply_async([b"x" * 9 * 2**20], serializer="pickle", **options)


@pytest.mark.parametrize(("reference", "reason"), [(b"0" * 32 + b":5", "only 0 of the body's 5"), (b"?", "invalid")])
def test_a_task_without_its_body_is_dead_lettered(
    app: Celery, servers: str, prefix: str, reference: bytes, reason: str
) -> None:
    app.tasks["echo"].delay(1)
    with corgi.connect_sync(servers) as mq:
        [task] = mq.replay(f"{prefix}.celery")
        app.control.purge()
        mq.publish(task.topic, b"", headers=[*task.headers, (bodies.HEADER, reference)])
        assert take(app) is None
        eventually_sync(lambda: mq.queues.stats(task.topic, group=jobs.GROUP).dead)
        [letter] = mq.replay(f"{prefix}.celery.dead.workers")
    assert reason.encode() in (letter.header("corgi-error") or b"")
