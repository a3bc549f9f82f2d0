"""A busy Celery worker stores results in batches, and acknowledges only after that. Nothing else can tell."""

import os
import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import celery_support
import celery_tasks
import pytest
from celery import chain, states

import corgi
import waiting
from corgi.contrib import jobs
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]
LONG = "x" * 200  # only a result that is no larger than an earlier one is deferred


@pytest.fixture
def shop(servers, name, tmp_path, monkeypatch):
    """An application whose worker holds back its batches until ``release``."""
    monkeypatch.setenv("TEST_CELERY_FOLDER", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(Path(waiting.__file__).parent), prepend=os.pathsep)
    prefix, hold = name[-60:].strip("-"), tmp_path / "hold"
    hold.touch()

    def lines(file):
        return (tmp_path / file).read_text().splitlines() if (tmp_path / file).exists() else []

    def worker(pool="solo", concurrency=1, *, events=False):
        options = ("--include", "celery_batches", "--prefetch-multiplier", "50", "--without-gossip")
        return celery_support.worker(app, pool, concurrency, *options, events=events)

    with celery_tasks.create(f"corgi://{servers}/{prefix}") as app, corgi.connect_sync(servers) as mq:
        topic = f"{prefix}.celery"
        app.backend.mark_as_done("creates the topic", 0)
        yield SimpleNamespace(
            app=app, worker=worker, release=hold.unlink, folder=tmp_path, runs=partial(lines, "runs"),
            waits=partial(lines, "waits"),
            batches=lambda: [int(size) for size in lines("batches")],
            send=lambda task, *args, **options: app.send_task(task, args, **options),
            unsettled=lambda: mq.queues.stats(topic, group=jobs.GROUP).unsettled,
            letters=lambda: list(mq.dead_letters(topic, group=jobs.GROUP).unresolved()),
        )  # fmt: skip
    jobs.close_clients()


def value_of(result):
    return result.get(timeout=PATIENCE_S, propagate=False)


@pytest.mark.parametrize(("pool", "concurrency"), [("solo", 1), ("prefork", 2), ("threads", 2)])
def test_results_share_writes_and_precede_acknowledgements(shop, pool, concurrency):
    values = ["x" * (200 - number) for number in range(20)]
    results = [shop.send("plain", value) for value in values]
    with shop.worker(pool, concurrency) as worker:
        eventually_sync(lambda: len(shop.runs()) == 20 and shop.batches())
        unsettled = shop.unsettled()
        assert unsettled >= sum(result.state == states.PENDING for result in results) > 0
        shop.release()
        assert [value_of(result) for result in results] == values
        worker.send_signal(signal.SIGTERM)
        worker.wait(PATIENCE_S)
    assert (shop.unsettled(), len(shop.runs())) == (0, 20)
    assert len(shop.batches()) < sum(shop.batches())


@pytest.mark.parametrize(("pool", "concurrency"), [("solo", 1), ("prefork", 2)])
def test_warm_shutdown_waits_for_results_without_a_limit(shop, pool, concurrency):
    results = [shop.send("plain", "x" * (200 - number)) for number in range(20)]
    with shop.worker(pool, concurrency) as worker:
        eventually_sync(lambda: len(shop.runs()) == 20 and shop.batches())
        before = len(shop.waits())
        worker.send_signal(signal.SIGTERM)
        eventually_sync(lambda: len(shop.waits()) > before + 5 or worker.poll() is not None)
        assert worker.poll() is None
        shop.release()
        worker.wait(PATIENCE_S)
    assert ({result.state for result in results}, shop.unsettled()) == ({states.SUCCESS}, 0)


@pytest.mark.parametrize(("pool", "concurrency"), [("solo", 1), ("prefork", 2)])
def test_cold_shutdown_ends_the_wait_for_results(shop, pool, concurrency):
    results = [shop.send("plain", "x" * (200 - number)) for number in range(20)]
    with shop.worker(pool, concurrency) as worker:
        eventually_sync(lambda: len(shop.runs()) == 20 and shop.batches())
        before = len(shop.waits())
        worker.send_signal(signal.SIGTERM)
        eventually_sync(lambda: len(shop.waits()) > before + 2)
        worker.send_signal(signal.SIGQUIT)
        eventually_sync((shop.folder / "stopped").exists)
    assert shop.unsettled() >= sum(result.state == states.PENDING for result in results) > 0


def test_solo_worker_settles_finished_tasks_before_an_unknown_one(shop, monkeypatch):
    monkeypatch.setenv("TEST_RESULTS_WAIT_S", str(PATIENCE_S))
    shop.release()
    results = [shop.send("plain", "x" * (200 - number)) for number in range(20)]
    with shop.worker() as worker:
        eventually_sync(lambda: not shop.unsettled())
        worker.send_signal(signal.SIGSTOP)  # so that it receives the next ones together
        results += [shop.send("plain", number) for number in range(5)]
        shop.send("crashes")
        worker.send_signal(signal.SIGCONT)
        worker.wait(PATIENCE_S)
    assert ({result.state for result in results}, shop.unsettled()) == ({states.SUCCESS}, 1)


def test_results_that_something_follows_are_not_deferred(shop):
    plain = partial(shop.app.signature, "plain")
    results = [
        shop.send("plain", LONG),
        shop.send("early", 1),
        shop.send("hooked", 1),
        shop.send("plain", 1, link=shop.app.signature("early")),
        chain(plain((1,)), shop.app.signature("early"), app=shop.app).delay(),
        shop.app.signature("celery.chord", kwargs={"header": [plain((1,))], "body": plain()}, subtask_type="chord")(),
        shop.send("plain", LONG * 2),
        shop.send("connects", 1),
        shop.send("plain", 1),
    ]
    with shop.worker():
        assert [value_of(result) for result in results] == [LONG, 1, 1, 1, 1, [1], LONG * 2, 1, 1]
    assert shop.batches() == []


@pytest.mark.parametrize(("pool", "events"), [("solo", True), ("prefork", False)], ids=["events", "one child"])
def test_worker_that_must_keep_the_order_defers_nothing(shop, pool, events):
    results = [shop.send("plain", value) for value in (LONG, 1, 2)]
    with shop.worker(pool, events=events):
        assert [value_of(result) for result in results] == [LONG, 1, 2]
    assert shop.batches() == []


@pytest.mark.parametrize(("task", "expected"), [("reads", states.SUCCESS), ("sends", None)])
def test_later_task_waits_for_a_pending_result(shop, task, expected):
    shop.send("plain", LONG)
    later = shop.send(task, shop.send("plain", 1).id)
    with shop.worker():
        eventually_sync(lambda: task in shop.runs() and shop.batches())
        assert (later.state, shop.runs()[-1]) == (states.PENDING, task)
        shop.release()
        assert value_of(later) == expected


def test_deferred_result_replaces_any_state_but_a_success(shop):
    shop.app.backend.mark_as_done("done", "first")
    shop.app.backend.mark_as_failure("failed", ValueError())
    shop.send("plain", LONG)
    results = [shop.send("plain", "second", task_id=task_id) for task_id in ("done", "failed", "new")]
    shop.send("plain", "second", task_id="between")
    shop.send("plain", "third", task_id="new")
    with shop.worker():
        eventually_sync(lambda: len(shop.runs()) == 6 and shop.batches())
        shop.release()
        eventually_sync(lambda: not shop.unsettled())
    assert [value_of(result) for result in results] == ["first", "second", "second"]


def test_refused_result_fails_only_its_task(shop):
    (shop.folder / "refuse").touch()
    shop.release()
    _, refused, stored = [shop.send("plain", value) for value in (LONG, "bad", "fine")]
    with shop.worker():
        assert (value_of(stored), "not this one" in str(value_of(refused))) == ("fine", True)
        eventually_sync(shop.letters)
    assert (refused.state, len(shop.letters())) == (states.FAILURE, 1)
