"""What follows a task's function: storing its result, its retry or its next step."""

from contextlib import contextmanager
from itertools import chain, repeat
from unittest import mock

import celery_tasks
import dramatiq
import pytest
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.exceptions import SoftTimeLimitExceeded
from dramatiq.middleware import Callbacks, Pipelines, Retries, TimeLimit
from dramatiq.results import ResultFailure, Results

import corgi
from corgi.contrib import jobs
from corgi.contrib.celery.broker import JOB_FIELD
from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker
from waiting import PATIENCE_S, eventually_sync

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
def test_own_hook_may_raise_corgi_error(broker, mq, fails):
    class Audit(dramatiq.Middleware):
        def after_process_message(self, *_, **__):
            mq.topics.describe("absent")

    actor = dramatiq.actor(mock.Mock(side_effect=[ValueError] * fails + [7]), actor_name="charge", broker=broker)
    broker.add_middleware(Audit())
    with working(broker):
        message = actor.send_with_options(store_results=True)
        assert (dead_letters(mq, broker), result_of(broker, message)) == (0, 7)


@pytest.mark.parametrize("refused", ["callback", "result", "step"])
def test_refusal_keeps_what_is_stored(broker, mq, refused):
    half = TOO_LARGE[: 5 * 2**20]
    value = object() if refused == "result" else half
    if refused == "result":
        broker.middleware.reverse()  # the next step is stored before the result
    first = dramatiq.actor(lambda _: value, actor_name="first", broker=broker, store_results=True)
    second = dramatiq.actor(lambda *_: 7, actor_name="second", broker=broker, store_results=True)
    steps = [
        first.message_with_options(args=(half if refused == "callback" else "",), on_success="second"),
        second.message_with_options(args=(half if refused == "step" else "",), pipe_ignore=refused != "step"),
    ]
    messages = dramatiq.pipeline(steps, broker=broker).run().messages
    with working(broker):
        assert dead_letters(mq, broker) == (refused == "step")
    assert refused == "result" or result_of(broker, messages[0]) == half
    assert refused == "step" or result_of(broker, messages[1]) == 7


@pytest.mark.parametrize("fails", [False, True])
def test_time_limit_ends_with_actor(broker, fails):
    deadlines = broker.middleware[0].manager.deadlines
    is_armed = []

    class Watching(dramatiq.Middleware):
        def after_process_message(self, *_, **__):
            is_armed.append(any(deadlines.values()))

    @dramatiq.actor(broker=broker)
    def work():
        is_armed.append(any(deadlines.values()))
        if fails and len(is_armed) == 1:
            raise ValueError

    broker.add_middleware(Watching())
    with working(broker):
        work.send()
        broker.join("default", timeout=PATIENCE_MS)
    assert is_armed == [True, False] * (1 + fails)


def fill(mq, topic):
    """Make a queue full, and keep it so with a message for a consumer group that never reads."""
    mq.topics.alter(topic, max_bytes=1, cleanup_groups="workers,absent")

    def is_refused():
        try:
            mq.publish(topic, b"not a task", delay=3600, timeout=0.2).result()
        except corgi.CorgiError:
            return True
        return False

    eventually_sync(is_refused)


def test_dramatiq_pipeline_passes_its_full_queue(broker, mq):
    actor = dramatiq.actor(abs, broker=broker, store_results=True)
    pipeline = dramatiq.pipeline([actor.message(-1), actor.message()], broker=broker).run()
    fill(mq, broker.queues["default"])
    with working(broker):
        assert result_of(broker, pipeline.messages[-1]) == 1


@pytest.mark.filterwarnings("ignore:Exception raised outside body")  # an older Celery reports the refusal so
def test_celery_chain_passes_only_its_own_full_queue(servers, mq):
    with celery_tasks.create(f"corgi://{servers}") as app:
        echo = app.tasks["echo"]
        echo.apply_async(["waiting"], queue="full")
        fill(mq, "celery.full")
        trace = build_tracer("echo", echo, app=app)

        def run(job, timeout_s):
            step = echo.s().set(queue="full", timeout=timeout_s, retry=False)
            return trace(job, ("value",), {}, {"id": job, "delivery_info": {JOB_FIELD: job}, "chain": [step]}).info

        assert run("celery.full/0@0", PATIENCE_S) is None
        assert run("celery.fuller/0@0", 0.2) is not None
        mq.topics.alter("celery.full", max_bytes=-1)  # the refused step is still being resent


def test_celery_soft_limit_ends_with_task(servers, mq):
    def expiring():
        limit = chain([SoftTimeLimitExceeded()], repeat(mock.DEFAULT))
        return mock.patch.object(app.backend, "_write", wraps=app.backend._write, side_effect=limit)

    with celery_tasks.create(f"corgi://{servers}") as app:
        with expiring(), pytest.raises(SoftTimeLimitExceeded):
            app.backend.store_result("soft", 1, "PROGRESS")
        with expiring():
            app.backend.mark_as_done("soft", 7)
        assert app.AsyncResult("soft").result == 7
        app.backend.set_chord_size("soft-chord", 1)
        body = app.tasks["echo"].s().set(queue="soft")
        with expiring():
            app.backend.on_chord_part_return(Context(id="soft", group="soft-chord", chord=body), "SUCCESS", 7)
        assert [message.header("argsrepr") for message in mq.replay("celery.soft")] == [b"([7],)"]
