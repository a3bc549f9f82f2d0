"""A Dramatiq worker stores results in batches, acknowledges only after that, and prefetches more for short tasks."""

import asyncio
import sys
import threading
import traceback
from contextlib import contextmanager
from types import SimpleNamespace

import dramatiq
import pytest
from dramatiq.middleware import Callbacks
from dramatiq.results import ResultFailure, Results

import corgi
from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker
from corgi.contrib.jobs import ResultStore, prefetch
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]
PATIENCE_MS = int(PATIENCE_S * 1000)
THREADS = 4  # so Dramatiq asks for a prefetch of 8


@pytest.fixture
def shop(servers, name):
    """A broker with results, whose actor ``echo`` notes its calls."""
    prefix, calls = name[-40:].strip("-"), []
    backend = CorgiBackend(servers, prefix=prefix)
    broker = CorgiBroker(servers, middleware=[Callbacks(), Results(backend=backend, store_results=True)], prefix=prefix)
    echo = dramatiq.actor(lambda value: calls.append(value) or value, actor_name="echo", broker=broker)
    with corgi.connect_sync(servers) as mq:
        topic = f"{prefix}.default"
        yield SimpleNamespace(
            broker=broker, backend=backend, echo=echo, calls=calls, mq=mq, topic=topic,
            stats=lambda: mq.queues.stats(topic, group=jobs.GROUP),
        )  # fmt: skip
    jobs.close_clients()


@pytest.fixture
def writes(monkeypatch):
    """The size of each batch of results. None is stored before ``allowed`` is set."""
    state, put_many = SimpleNamespace(sizes=[], allowed=threading.Event()), ResultStore.put_many

    async def held(store, mq, items, **options):
        state.sizes.append(len(items))
        await asyncio.to_thread(state.allowed.wait, PATIENCE_S)
        return await put_many(store, mq, items, **options)

    monkeypatch.setattr(ResultStore, "put_many", held)
    return state


@contextmanager
def running(broker, threads=THREADS):
    worker = dramatiq.Worker(broker, worker_threads=threads, worker_timeout=50)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop(timeout=PATIENCE_MS)


def test_results_share_writes_and_precede_acknowledgements(shop, writes):
    messages = [shop.echo.send(number) for number in range(6)]
    with running(shop.broker) as worker:
        eventually_sync(lambda: len(shop.calls) == 6 and not worker.work_queue.unfinished_tasks)
        assert shop.stats().unsettled == 6
        writes.allowed.set()
        shop.broker.join("default", timeout=PATIENCE_MS)
    assert [shop.backend.get_result(message) for message in messages] == list(range(6))
    assert sum(writes.sizes) == 6
    assert len(writes.sizes) <= 2


@pytest.mark.parametrize("call", ["join", "pause", "stop", "get_result"])
def test_call_waits_for_a_pending_result(shop, writes, call):
    message = shop.echo.send(1)
    worker = dramatiq.Worker(shop.broker, worker_threads=1, worker_timeout=50)
    worker.start()
    eventually_sync(lambda: writes.sizes)
    target = (lambda: shop.backend.get_result(message)) if call == "get_result" else getattr(worker, call)
    waiting = threading.Thread(target=target)
    waiting.start()
    waiting.join(0.3)
    has_waited = waiting.is_alive()
    writes.allowed.set()
    waiting.join(PATIENCE_S)
    if call != "stop":
        worker.stop(timeout=PATIENCE_MS)
    assert (has_waited, shop.backend.get_result(message), shop.stats().unsettled) == (True, 1, 0)


def test_task_that_runs_during_a_pause_is_not_repeated(shop):
    finish, starts = threading.Event(), []
    slow = dramatiq.actor(lambda n: starts.append(n) or finish.wait(PATIENCE_S), actor_name="slow", broker=shop.broker)
    for number in range(2):
        slow.send(number)
    with running(shop.broker, threads=1) as worker:
        eventually_sync(lambda: starts and worker.work_queue.unfinished_tasks == 2)
        pausing = threading.Thread(target=worker.pause)
        pausing.start()
        with shop.mq.receiver(shop.topic, group=jobs.GROUP, prefetch=2) as other:
            returned = other.receive(2, PATIENCE_S)
            finish.set()
            pausing.join(PATIENCE_S)
            assert (len(returned), shop.stats().unsettled) == (1, 1)
        worker.resume()
        shop.broker.join("default", timeout=PATIENCE_MS)
    assert sorted(starts) == [0, 1]


def is_blocked_in(function):
    """Return whether a thread waits for pending results below this function."""
    stacks = ["".join(traceback.format_stack(frame)) for frame in sys._current_frames().values()]
    return any(f"in {function}" in stack and "pending_results.py" in stack for stack in stacks)


def test_later_task_sends_only_after_a_pending_result(shop, writes):
    def send_on():
        shop.calls.append("sending")
        shop.echo.send("sent")

    sender = dramatiq.actor(send_on, broker=shop.broker)
    shop.echo.send(1)
    with running(shop.broker):
        eventually_sync(lambda: writes.sizes)
        sender.send()
        eventually_sync(lambda: "sending" in shop.calls)
        eventually_sync(lambda: "sent" in shop.calls or is_blocked_in("send_on"))
        calls = list(shop.calls)
        writes.allowed.set()
        shop.broker.join("default", timeout=PATIENCE_MS)
    assert (calls, shop.calls[-1]) == ([1, "sending"], "sent")


@pytest.mark.parametrize("reason", ["middleware", "callback", "key", "size"])
def test_thread_stores_a_result_that_cannot_wait(shop, writes, reason):
    writes.allowed.set()
    dramatiq.actor(lambda *_: None, actor_name="notify", broker=shop.broker, store_results=False)
    if reason == "middleware":
        shop.broker.add_middleware(type("Custom", (dramatiq.Middleware,), {})())
    options = {"callback": {"on_success": "notify"}, "key": {"corgi_key": "ada"}}.get(reason, {})
    value = "x" * (20_000 if reason == "size" else 1)
    message = shop.echo.send_with_options(args=(value,), **options)
    with running(shop.broker):
        shop.broker.join("default", timeout=PATIENCE_MS)
    assert (shop.backend.get_result(message), writes.sizes) == (value, [])


@pytest.mark.parametrize("error", [corgi.CorgiError("invalid-argument", "not this one"), OverflowError("not this one")])
def test_refused_result_fails_only_its_message(shop, monkeypatch, error):
    put = ResultStore.put

    async def refuse_all(_store, _mq, items, **_):
        if isinstance(error, OverflowError):
            raise error
        return set(range(len(items)))

    async def refuse_one(store, mq, key, value, **options):
        if b"unwanted" in value:
            raise error
        return await put(store, mq, key, value, **options)

    monkeypatch.setattr(ResultStore, "put_many", refuse_all)
    monkeypatch.setattr(ResultStore, "put", refuse_one)
    refused, stored = shop.echo.send("unwanted"), shop.echo.send("fine")
    with running(shop.broker):
        shop.broker.join("default", timeout=PATIENCE_MS)
    assert shop.backend.get_result(stored) == "fine"
    with pytest.raises(ResultFailure, match="not this one"):
        shop.backend.get_result(refused)
    [letter] = shop.mq.dead_letters(shop.topic, group=jobs.GROUP).unresolved()
    assert "not this one" in letter.error


def test_grown_prefetch_is_returned_when_tasks_stall(shop, monkeypatch):
    finish, starts, limits = threading.Event(), [], [40]
    monkeypatch.setattr(prefetch, "next_limit", lambda *_: limits[0])
    monkeypatch.setattr(prefetch.GrowingPrefetch, "_end_window", kept_measuring(prefetch.GrowingPrefetch._end_window))
    slow = dramatiq.actor(lambda n: starts.append(n) or finish.wait(PATIENCE_S), actor_name="slow", broker=shop.broker)
    with running(shop.broker) as worker:
        shop.backend.get_result(shop.echo.send(1), block=True, timeout=PATIENCE_MS)
        for number in range(30):
            slow.send(number)
        eventually_sync(lambda: worker.work_queue.unfinished_tasks == 30)
        limits[0] = 8
        with shop.mq.receiver(shop.topic, group=jobs.GROUP, prefetch=30) as other:
            taken = []
            while len(taken) < 22:
                taken += other.receive(30, PATIENCE_S) or pytest.fail("the worker has kept its messages")
            assert {message.attempt for message in taken} == {1}
            for message in taken:
                message.ack()
        finish.set()
        shop.broker.join("default", timeout=PATIENCE_MS)
        worker.join()
    assert len(starts) == len(set(starts)) == 30 - len(taken)


def kept_measuring(end_window):
    def end(growing):
        growing._finished += 1
        end_window(growing)

    return end


@pytest.mark.parametrize(
    ("limit", "finished", "expected"),
    [(16, 0, 16), (16, 31, 16), (16, 100, 100), (100, 150, 100), (100, 30, 100), (100, 20, 20), (100, 0, 16),
     (100, 9_000, prefetch.GROWN_MAX)],
)  # fmt: skip
def test_prefetch_follows_the_finished_tasks(limit, finished, expected):
    assert prefetch.next_limit(limit, 16, finished) == expected
