"""Celery tasks without `acks_late` whose worker dies or is cut off."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import celery_tasks
import pytest
from celery import Celery
from celery.exceptions import WorkerLostError
from celery_support import Node, worker

import corgi
from corgi.contrib import jobs
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

QUEUE = "celery.celery"
MARKS = "celery-ended.celery"
SESSION_S = 3


class Shop:
    """An application whose tasks record their starts, and run until `release` is called."""

    def __init__(self, app: Celery, node: Node, mq: Any, folder: Path) -> None:
        self.app, self.node, self.mq, self._folder = app, node, mq, folder
        (folder / "hold").touch()
        (folder / "starts").touch()

    def task(self, name: str, task: str = "note") -> Any:
        return self.app.tasks[task].si(str(self._folder), name)

    def release(self) -> None:
        (self._folder / "hold").unlink()

    def starts(self) -> list[str]:
        return (self._folder / "starts").read_text().split()

    def await_acknowledgement(self, offset: int = 0) -> None:
        eventually_sync(lambda: any(event.kind == "done" for event in self.mq.trace(QUEUE, at=(0, offset))[0].events))

    def await_mark(self) -> None:
        eventually_sync(lambda: self.starts() and self.mq.queues.stats(MARKS, group=jobs.GROUP).running)

    def await_no_marks(self) -> None:
        def count() -> int:
            stats = self.mq.queues.stats(MARKS, group=jobs.GROUP)
            return int(stats.unsettled)

        eventually_sync(lambda: count() == 0)

    def letters(self) -> list[corgi.DeadLetter]:
        return list(self.mq.dead_letters(QUEUE, group=jobs.GROUP).unresolved())


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    node = Node(tmp_path / "node")
    try:
        app = celery_tasks.create(f"corgi://{node.servers}", session_s=SESSION_S)
        with app, corgi.connect_sync(node.servers) as mq:
            yield Shop(app, node, mq, tmp_path)
        jobs.close_clients()
    finally:
        node.close()


@pytest.mark.parametrize(("pool", "key"), [("prefork", b"tenant"), ("solo", None), ("gevent", b"tenant")])
def test_task_of_a_killed_worker_fails_and_can_be_retried(shop: Shop, pool: str, key: bytes | None) -> None:
    first = shop.task("first").set(headers=key and {"corgi_key": key.decode()}, priority=3)
    last = (first | shop.task("last")).delay()
    with worker(shop.app, pool, 1):
        shop.await_mark() if key else shop.await_acknowledgement()
    shop.release()
    with worker(shop.app, "solo", 1):
        with pytest.raises(WorkerLostError, match="while the task ran"):
            last.get(PATIENCE_S)
        [letter] = eventually_sync(shop.letters)
        assert (letter.key, letter.header("corgi-priority"), shop.starts()) == (key, b"3", ["first"])
        assert letter.origin == corgi.TracePlace(QUEUE, 0, 0)
        shop.mq.dead_letters(QUEUE, group=jobs.GROUP).retry()
        eventually_sync(lambda: shop.starts() == ["first", "first", "last"])


def test_task_with_a_key_does_not_run_again_under_a_new_leader(shop: Shop) -> None:
    result = shop.task("first").apply_async(headers={"corgi_key": "tenant"})
    with worker(shop.app, "solo", 1) as process:
        shop.await_mark()
        with shop.node.down():
            process.kill()
    shop.release()
    with worker(shop.app, "solo", 1):
        eventually_sync(lambda: shop.letters() or len(shop.starts()) > 1)
    assert shop.starts() == ["first"]
    assert result.state == "FAILURE"


def test_task_with_a_key_is_acknowledged_if_its_mark_is_refused(shop: Shop) -> None:
    shop.task("first").apply_async(headers={"corgi_key": "tenant", "padding": os.urandom(4096).hex()})
    shop.mq.topics.alter(MARKS, max_batch_bytes=2048)
    with worker(shop.app, "solo", 1):
        shop.await_acknowledgement()
        assert eventually_sync(shop.starts) == ["first"]


def test_running_task_holds_its_key_through_a_warm_shutdown(shop: Shop) -> None:
    for name in "ab":
        shop.task(name, "note_quietly").apply_async(headers={"corgi_key": "tenant"})
    with worker(shop.app, "threads", 2) as process:
        shop.await_mark()
        process.terminate()
        with worker(shop.app, "threads", 2):
            assert shop.app.tasks["add"].delay(1, 2).get(PATIENCE_S) == 3
            stats = shop.mq.queues.stats(QUEUE, group=jobs.GROUP)
            assert (shop.starts(), stats.unsettled >= 2) == (["a"], True)
            shop.release()
            assert process.wait(PATIENCE_S) == 0
            shop.await_acknowledgement(1)
            shop.await_no_marks()
    assert shop.starts() == ["a", "b"]
    assert shop.letters() == []


@pytest.mark.parametrize(("task", "key"), [("note", None), ("note_quietly", None), ("note", "tenant")])
def test_late_success_replaces_the_failure_and_the_letter(shop: Shop, task: str, key: str | None) -> None:
    result = shop.task("slow", task).apply_async(headers=key and {"corgi_key": key})
    with worker(shop.app, "threads", 1) as frozen:
        shop.await_mark() if key else shop.await_acknowledgement()
        os.kill(frozen.pid, signal.SIGSTOP)
        with worker(shop.app, "solo", 1):
            eventually_sync(shop.letters)
            shop.release()
            os.kill(frozen.pid, signal.SIGCONT)
            eventually_sync(lambda: not shop.letters())
    state = shop.app.backend.get_task_meta(result.id, cache=False)["status"]
    assert (state, shop.starts()) == ("SUCCESS" if task == "note" else "PENDING", ["slow"])


def test_task_that_ends_while_its_worker_is_cut_off_keeps_no_letter(shop: Shop) -> None:
    shop.task("slow", "note_quietly").delay()
    with worker(shop.app, "threads", 1) as cut_off:
        shop.await_acknowledgement()
        with shop.node.down():
            shop.release()
            until = time.monotonic() + SESSION_S / 6  # the worker acknowledges its mark, which no node receives
            eventually_sync(lambda: time.monotonic() > until)
            os.kill(cut_off.pid, signal.SIGSTOP)
        with worker(shop.app, "solo", 1):
            eventually_sync(shop.letters)
            os.kill(cut_off.pid, signal.SIGCONT)
            eventually_sync(lambda: not shop.letters())


def test_task_that_ran_again_before_its_mark_was_read_gets_no_letter(shop: Shop) -> None:
    shop.task("again", "note_quietly").delay()
    with mock.patch.dict(os.environ, TEST_CELERY_ONLY_MARKS="1"), worker(shop.app, "threads", 1):
        shop.await_mark()
        shop.mq.queues.pause(MARKS, group=jobs.GROUP)
    shop.release()
    with worker(shop.app, "solo", 1):
        shop.await_acknowledgement()
        shop.mq.queues.resume(MARKS, group=jobs.GROUP)
        shop.await_no_marks()
    assert (shop.starts(), shop.letters()) == (["again", "again"], [])


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_task_that_exits_fails_while_its_worker_lives(shop: Shop, pool: str) -> None:
    result = shop.task("exits", "note_and_exit").delay()
    with worker(shop.app, pool, 1):
        shop.await_acknowledgement()
        shop.release()
        with pytest.raises(WorkerLostError):
            result.get(PATIENCE_S)
        eventually_sync(shop.letters)
        shop.await_no_marks()


def test_restart_of_the_cluster_loses_no_running_task(shop: Shop) -> None:
    shop.app.conf.broker_transport_options["session_timeout"] = celery_tasks.LONG_S
    running = shop.task("running").delay()
    with worker(shop.app, "threads", 2):
        shop.await_acknowledgement()
        with shop.node.down():
            pass
        assert shop.app.tasks["add"].apply_async((1, 2), retry_policy={"max_retries": 100}).get(PATIENCE_S) == 3
        assert running.state == "PENDING"
        shop.release()
        assert running.get(PATIENCE_S) == "running"
        shop.await_no_marks()
    assert shop.letters() == []


@pytest.mark.parametrize("key", [None, "tenant"])
def test_task_that_a_cold_shutdown_cancels_is_dead_lettered(shop: Shop, key: str | None) -> None:
    result = shop.task("cancelled").apply_async(headers=key and {"corgi_key": key})
    with worker(shop.app, "prefork", 1) as process:
        shop.await_mark() if key else shop.await_acknowledgement()
        process.send_signal(signal.SIGQUIT)
        process.wait(PATIENCE_S)
    with worker(shop.app, "solo", 1):
        eventually_sync(shop.letters)
    assert (result.state, shop.starts()) == ("FAILURE", ["cancelled"])
