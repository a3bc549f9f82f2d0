"""The tasks that real Celery workers have prefetched, through shutdowns, crashes and outages."""

import os
import signal
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import celery_tasks
import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError, WorkerLostError
from celery_support import Node, worker

import corgi
from corgi.contrib import jobs
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

PREFETCH = "--prefetch-multiplier=8"
QUEUE = "celery.celery"
TIME_LIMIT_S = 10  # the node must stop, and the tasks must end, within it
EXPIRING_SESSION_S = 3  # if it also expires too early, the worker only fetches its waiting tasks again


class Shop:
    """An application whose tasks record their starts, and run until `release` is called."""

    def __init__(self, app: Celery, node: Node, folder: Path) -> None:
        self.app, self.node, self._folder = app, node, folder
        (folder / "hold").touch()
        (folder / "starts").touch()

    def send(self, task: str, name: str, **options: Any) -> Any:
        return self.app.tasks[task].apply_async((str(self._folder), name), **options)

    def release(self) -> None:
        (self._folder / "hold").unlink()

    def starts(self) -> list[str]:
        return sorted((self._folder / "starts").read_text().split())

    def stats(self, topic: str = QUEUE) -> corgi.QueueStats:
        return jobs.client_for(self.node.servers).call(lambda mq: mq.queues.stats(topic, group=jobs.GROUP))

    def has_acknowledged(self, offset: int) -> bool:
        [trace] = jobs.client_for(self.node.servers).call(lambda mq: mq.trace(QUEUE, at=(0, offset)))
        return any(event.kind == "done" for event in trace.events)

    def inspect(self, what: str) -> list[Any]:
        return getattr(self.app.control.inspect(["one@test"], timeout=PATIENCE_S), what)()["one@test"]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    node = Node(tmp_path / "node")
    try:
        with celery_tasks.create(f"corgi://{node.servers}") as app:
            app.conf.task_publish_retry_policy = {"max_retries": 100}
            app.conf.result_backend_always_retry = True
            yield Shop(app, node, tmp_path)
        jobs.close_clients()
    finally:
        node.close()


@pytest.mark.parametrize("pool", ["prefork", "gevent", "solo"])
def test_a_stopping_worker_returns_prefetched_tasks_at_once(shop: Shop, pool: str) -> None:
    running = shop.send("note_late", "running")
    for task in ("note", "note_late", "note"):
        shop.send(task, "prefetched")
    with worker(shop.app, pool, 1, PREFETCH) as process:
        eventually_sync(lambda: shop.starts() and shop.stats().running == 4)
        process.terminate()
        eventually_sync(lambda: shop.stats().ready == 3)
        shop.send("note", "new")
        shop.release()
        assert process.wait(PATIENCE_S) == 0
    stats = shop.stats()
    assert (running.get(PATIENCE_S), shop.starts()) == ("running", ["running"])
    assert (stats.ready, stats.running, stats.retrying) == (4, 0, 0)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_each_task_starts_once_after_a_restart_of_the_cluster(shop: Shop, pool: str) -> None:
    names = [str(number) for number in range(5)]
    results = [shop.send("note_late" if int(name) % 2 else "note", name) for name in names]
    with worker(shop.app, pool, 1, PREFETCH) as process:
        eventually_sync(lambda: shop.starts() and shop.has_acknowledged(0) and shop.stats().running == len(names))
        with shop.node.down():
            shop.release()  # the running task cannot store its result yet
        assert [result.get(PATIENCE_S) for result in results] == names
        assert shop.send("note", "last").get(PATIENCE_S) == "last"
        assert process.poll() is None
    assert shop.starts() == [*names, "last"]


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_a_paused_worker_drops_the_tasks_that_another_has_taken(shop: Shop, pool: str, monkeypatch: Any) -> None:
    shop.app.conf.broker_transport_options["session_timeout"] = EXPIRING_SESSION_S
    count = 400 if pool == "prefork" else 3  # more than Celery could skip recursively
    monkeypatch.setenv("TEST_CELERY_HELD_S", "7200")
    monkeypatch.setattr("corgi.contrib.celery.records.due_time", lambda _: None)
    shop.send("note", "taken", eta=datetime.now(UTC) + timedelta(hours=1))  # without a timer, and held by the worker
    shop.send("note", "running")
    for task in ("note_limited", "note_limited", "note"):
        shop.send(task, "taken")
    with corgi.connect_sync(shop.node.servers) as mq:
        *_, last = mq.replay(QUEUE)
        mq.publish_many(QUEUE, [last] * (count - 1)).raise_first()
    with worker(shop.app, pool, 1, "--prefetch-multiplier=500") as process:
        eventually_sync(lambda: shop.starts() and shop.has_acknowledged(1) and shop.stats().running == count + 4)
        eventually_sync(lambda: len(shop.inspect("scheduled")) == 1)
        eventually_sync(
            lambda: pool == "gevent" or len(shop.inspect("reserved")) > count
        )  # a full gevent pool blocks deliveries
        os.kill(process.pid, signal.SIGSTOP)
        options = {"group": jobs.GROUP, "prefetch": 500, "session_timeout": PATIENCE_S}
        with corgi.connect_sync(shop.node.servers) as mq, mq.receiver(QUEUE, **options) as other:
            for _ in range(count + 3):
                other.receive(1, PATIENCE_S)[0].ack()
        shop.release()
        os.kill(process.pid, signal.SIGCONT)
        assert shop.send("note", "last").get(PATIENCE_S) == "last"
        eventually_sync(lambda: shop.inspect("reserved") == shop.inspect("scheduled") == [])
    assert shop.starts() == ["last", "running"]


def test_a_task_that_kills_its_worker_costs_its_neighbours_nothing(shop: Shop) -> None:
    shop.release()
    poison, neighbours = shop.app.tasks["crash"].delay(), [shop.send("note_late", name) for name in "abc"]
    for _ in range(7):
        with worker(shop.app, "solo", 1, PREFETCH) as process:
            eventually_sync(lambda: process.poll() is not None or all(one.ready() for one in (poison, *neighbours)))
            if process.poll() is None:
                break
    with pytest.raises(WorkerLostError, match="gave up after 2 attempts"):
        poison.get(PATIENCE_S)
    assert [one.get(PATIENCE_S) for one in neighbours] == shop.starts() == ["a", "b", "c"]


def test_a_worker_continues_in_a_new_cluster(shop: Shop) -> None:
    shop.release()
    with worker(shop.app, "prefork", 1):
        assert shop.send("note", "old").get(PATIENCE_S) == "old"
        for same_id in (True, False):
            shop.node.replace(same_id=same_id)
            assert shop.send("note", "new").get(PATIENCE_S) == "new"
            with pytest.raises(TaskRevokedError):
                shop.send("note", "expired", expires=0.001).get(PATIENCE_S)
        eventually_sync(lambda: shop.inspect("reserved") == [])


def test_a_large_body_is_kept_until_its_task_succeeds(shop: Shop) -> None:
    large = b"x" * 9 * 2**20
    with worker(shop.app, "solo", 1):
        assert shop.app.tasks["size"].delay(large.decode()).get(PATIENCE_S) == len(large)
        eventually_sync(lambda: not shop.stats("celery-bodies").ready)
        with pytest.raises(TypeError):
            shop.app.send_task("size", [large.decode(), "one too many"]).get(PATIENCE_S)
        eventually_sync(lambda: shop.stats().dead)
    assert shop.stats("celery-bodies").ready == 3


@pytest.mark.campaign
def test_only_a_hard_time_limit_fails_a_finished_task_in_an_outage(shop: Shop, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with worker(shop.app, "prefork", 2, f"--logfile={log}"):
        soft = shop.send("note", "soft", soft_time_limit=TIME_LIMIT_S)
        hard = shop.send("note", "hard", time_limit=TIME_LIMIT_S + 1)
        eventually_sync(lambda: shop.starts() == ["hard", "soft"])
        with shop.node.down():
            shop.release()
            eventually_sync(lambda: "MainProcess] waiting for the result backend" in log.read_text(), log.read_text)
        eventually_sync(
            lambda: f"Hard time limit ({TIME_LIMIT_S + 1}s) exceeded for note[{hard.id}]" in log.read_text()
        )
        assert soft.get(PATIENCE_S) == "soft"
        assert hard.state in ("FAILURE", "SUCCESS")  # the pool process may store its result before it is killed
    assert shop.starts() == ["hard", "soft"]
