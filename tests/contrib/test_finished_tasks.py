"""What follows a task's function: storing its result, its retry or its next step."""

from __future__ import annotations

import time
from contextlib import contextmanager

import dramatiq
import pytest
from dramatiq.middleware import Callbacks, Pipelines, Retries, TimeLimit
from dramatiq.results import ResultFailure, Results

import corgi
from corgi.contrib import jobs
from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

PATIENCE_MS = int(PATIENCE_S * 1000)
TOO_LARGE = "x" * 9 * 2**20


@pytest.fixture
def mq(servers):
    with corgi.connect_sync(servers) as client:
        yield client
    jobs.close_clients()


@pytest.fixture
def broker(servers, mq, request):
    prefix = request.node.name.translate(str.maketrans("_[", "--", "]"))
    results = Results(backend=CorgiBackend(servers, prefix=prefix))
    middleware = [TimeLimit(interval=10), Callbacks(), Pipelines(), Retries(min_backoff=10, max_backoff=10), results]
    return CorgiBroker(servers, middleware=middleware, prefix=prefix)


@contextmanager
def working(broker):
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    worker.start()
    try:
        yield
    finally:
        worker.stop(timeout=PATIENCE_MS)


def result_of(broker, message):
    return message.get_result(backend=broker.get_results_backend(), block=True, timeout=PATIENCE_MS)


def dead_letters(mq, broker):
    broker.join("default", timeout=PATIENCE_MS)
    return mq.queues.stats(broker.queues["default"], group=jobs.GROUP).dead


@pytest.mark.parametrize("refused", ["retry", "step", "result", "encoding"])
def test_refusal_is_a_dead_letter(broker, mq, refused):
    runs = []

    @dramatiq.actor(broker=broker, store_results=refused == "result")
    def first():
        runs.append("first")
        if refused == "retry":
            raise ValueError(TOO_LARGE[: 5 * 2**20]) from KeyError(TOO_LARGE[: 5 * 2**20])
        return object() if refused == "encoding" else TOO_LARGE

    second = dramatiq.actor(lambda _: runs.append("second"), actor_name="second", broker=broker, store_results=True)
    pipeline = dramatiq.pipeline([first.message(), second.message()], broker=broker).run()
    with working(broker):
        assert dead_letters(mq, broker) == 1
        with pytest.raises(ResultFailure):
            result_of(broker, pipeline.messages[-1])
    assert runs == ["first"]


def test_other_hook_errors_are_only_logged(broker, mq):
    class Faulty(dramatiq.Middleware):
        def after_process_message(self, *_, **__):
            raise ValueError

    runs = []

    @dramatiq.actor(broker=broker, store_results=True, on_failure="report")
    def flaky():
        runs.append(None)
        return 1 / (len(runs) - 1)

    dramatiq.actor(print, actor_name="report", broker=broker, queue_name="reports")
    broker.get_actor("report").send = lambda *_: broker.enqueue(flaky.message(TOO_LARGE))
    broker.add_middleware(Faulty())
    with working(broker):
        assert result_of(broker, flaky.send()) == 1
        assert dead_letters(mq, broker) == 0


@pytest.mark.parametrize("fails", [False, True])
def test_time_limit_ends_with_actor(broker, fails):
    class Waiting(dramatiq.Middleware):
        def after_process_message(self, *_, **__):
            for _ in range(40):  # an interrupt arrives only between calls
                time.sleep(0.01)

    runs = []

    @dramatiq.actor(broker=broker, store_results=True, time_limit=200)
    def work():
        runs.append(None)
        if fails and len(runs) == 1:
            raise ValueError
        return len(runs)

    broker.add_middleware(Waiting())
    broker.emit_after("process_boot")
    with working(broker):
        assert result_of(broker, work.send()) == 1 + fails
