"""The features of the Django, Dramatiq and Taskiq adapters, and FastStream.

``tests/contract`` covers their worker processes, and how those behave through faults.
"""

import asyncio
import importlib
import os
import pickle
import runpy
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import corgi
from corgi.contrib import jobs
from corgi.testing.embedded import Broker
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[1] / "examples"
PATIENCE_MS = int(PATIENCE_S * 1000)
DIVISION = "ZeroDivisionError: division by zero"
IMPATIENT = {"connect_timeout": 0.5, "request_timeout": 0.5, "publish_timeout": 0.5}
# Python 3.15 warns when it formats a traceback of code that `runpy.run_path` has loaded.
raises_in_run_path = pytest.mark.filterwarnings("ignore:Module globals is missing a __spec__.loader")


@pytest.fixture(autouse=True)
def _cluster(servers, monkeypatch):
    monkeypatch.setenv("CORGI_CLUSTER", servers)
    yield
    jobs.close_clients()


@pytest.fixture
def nowhere():
    """An address that refuses connections."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{closed.getsockname()[1]}"


@pytest.fixture
def node(tmp_path):
    """A cluster of one node, which a test may kill."""
    with ProcessCluster(tmp_path, nodes=1, groups=1) as cluster:
        yield cluster


def failures(topic, count):
    """Wait for the first failure events of a topic, and return them with the errors of its dead letters."""
    with corgi.connect_sync() as mq:
        events = mq.events(topic, start="earliest")
        found = [next(events)[1] for _ in range(count)]
        letters = [letter.header("corgi-error").decode() for letter in mq.replay(f"{topic}.dead.workers")]
    return sorted((event.kind, event.text) for event in found), letters


def use_an_attempt(topic):
    with corgi.connect_sync() as mq, mq.receiver(topic, group=jobs.GROUP) as receiver:
        receiver.receive()[0].retry(after=0.001).result()


def outlast_timeouts(node):
    """Start a killed node again, after the calls of an impatient client would have failed."""
    time.sleep(3 * IMPATIENT["publish_timeout"])
    node.start_nodes(node.nodes)


# Dramatiq


@contextmanager
def dramatiq_worker(broker):
    from dramatiq import Worker

    worker = Worker(broker, worker_threads=2, worker_timeout=50)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop(timeout=PATIENCE_MS)


def test_dramatiq_fails_a_purged_pipeline_and_an_unknown_actor(servers):
    import dramatiq
    from dramatiq.results import ResultFailure

    actor = dramatiq_actor(abs, servers, "ended")
    pipeline = dramatiq.pipeline([actor.message(-1), actor.message()], broker=actor.broker).run()
    actor.broker.flush(actor.queue_name)
    unknown = actor.broker.enqueue(actor.message().copy(actor_name="unknown"))
    backend = actor.broker.middleware[-1].backend
    with dramatiq_worker(actor.broker):
        for message, error in ((pipeline.messages[-1], "TaskEndedError: purged"), (unknown, "ActorNotFound")):
            with pytest.raises(ResultFailure, match=error):
                backend.get_result(message, block=True, timeout=PATIENCE_MS)


def dramatiq_actor(function, url, prefix, attempts=5, **options):
    import dramatiq
    from dramatiq.middleware import Retries
    from dramatiq.results import Results

    from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

    backend = CorgiBackend(url, prefix=prefix, **options)
    middleware = [Retries(min_backoff=10, max_backoff=10), Results(backend=backend)]
    broker = CorgiBroker(url, middleware=middleware, prefix=prefix, attempts=attempts, **options)
    return dramatiq.actor(function, broker=broker, store_results=True)


def dramatiq_result(actor, message):
    return message.get_result(backend=actor.broker.get_results_backend(), block=True, timeout=PATIENCE_MS)


@raises_in_run_path
def test_dramatiq_results_retries_and_dead_letters(capsys):
    from dramatiq.results import ResultFailure, ResultTimeout

    application = runpy.run_path(str(EXAMPLES / "dramatiq_app.py"))
    broker, divide = application["broker"], application["divide"]
    with dramatiq_worker(broker):
        with pytest.raises(ResultFailure, match="ZeroDivisionError"):
            divide.send(1, 0).get_result(block=True, timeout=PATIENCE_MS)
        never = divide.send_with_options(args=(1, 1), delay=3_600_000)
        with pytest.raises(ResultTimeout):
            never.get_result(block=True, timeout=10)
        broker.flush("default")
        messages = [divide.send_with_options(args=(n, 1), corgi_key="k") for n in range(20)]
        broker.join("default", timeout=PATIENCE_MS)
        assert sum(message.get_result() for message in messages) == 190
        runpy.run_path(str(EXAMPLES / "dramatiq_app.py"), run_name="__main__")
    assert capsys.readouterr().out == "2.0\n"
    assert failures("dramatiq.default", 2) == ([("dead", DIVISION), ("failed", DIVISION)], [DIVISION])


def test_dramatiq_accepts_unusual_delays(servers):
    actor = dramatiq_actor(lambda number: number, servers, "delays")
    distant = actor.send_with_options(args=(0,), delay=timedelta(days=800))
    messages = [actor.send_with_options(args=(1,), delay=delay) for delay in (timedelta(milliseconds=10), -5000.5)]
    with dramatiq_worker(actor.broker):
        assert [dramatiq_result(actor, message) for message in messages] == [1, 1]
    with corgi.connect_sync() as mq:
        assert mq.timers.list(f"delays.{distant.queue_name}").total == 1


def test_dramatiq_stores_empty_results_and_replaces_that_of_a_resent_message(servers):
    actor = dramatiq_actor(lambda value: value, servers, "resent")
    with dramatiq_worker(actor.broker):
        messages = [actor.send(value) for value in (0, None, "")]
        assert [dramatiq_result(actor, message) for message in messages] == [0, None, ""]
        actor.broker.enqueue(messages[0].copy(args=(2,)))
        actor.broker.join(actor.queue_name, timeout=PATIENCE_MS)
        assert dramatiq_result(actor, messages[0]) == 2


def test_dramatiq_fails_a_message_beyond_its_age_limit(servers):
    from dramatiq.middleware import AgeLimit
    from dramatiq.results import ResultFailure

    actor = dramatiq_actor(lambda: "ran", servers, "aged")
    actor.broker.add_middleware(AgeLimit())
    message = actor.send_with_options(delay=50, max_age=1)
    with dramatiq_worker(actor.broker), pytest.raises(ResultFailure, match="age limit"):
        dramatiq_result(actor, message)


def test_dramatiq_fails_an_exhausted_message(servers):
    from dramatiq.results import ResultFailure

    actor = dramatiq_actor(lambda: "ran", servers, "exhausted-actor", attempts=1)
    message = actor.send()
    use_an_attempt("exhausted-actor.default")
    with dramatiq_worker(actor.broker), pytest.raises(ResultFailure, match="WorkerLostError"):
        dramatiq_result(actor, message)


def test_dramatiq_runs_messages_sent_during_a_pause(servers):
    actor = dramatiq_actor(lambda number: number, servers, "paused")
    with dramatiq_worker(actor.broker) as worker:
        assert dramatiq_result(actor, actor.send(0)) == 0
        worker.pause()
        messages = [actor.send(number) for number in range(8)]
        worker.resume()
        assert [dramatiq_result(actor, message) for message in messages] == list(range(8))


def test_dramatiq_retry_survives_an_outage(node):
    runs, killed = [], threading.Event()

    def flaky():
        runs.append(None)
        if len(runs) > 1:
            return len(runs)
        node.kill(1)
        killed.set()
        raise ValueError

    actor = dramatiq_actor(flaky, node.native, "outage", **IMPATIENT)
    patient = dramatiq_actor(flaky, node.native, "outage")
    message = patient.send()
    with dramatiq_worker(actor.broker):
        assert killed.wait(PATIENCE_S)
        outlast_timeouts(node)
        assert dramatiq_result(patient, message) == 2


def test_dramatiq_raises_its_own_errors(servers, nowhere):
    from dramatiq.errors import BrokerError, ConnectionClosed

    actor = dramatiq_actor(lambda: None, nowhere, "errors", connect_timeout=0.05)
    for call in (actor.send, lambda: dramatiq_result(actor, actor.message()), lambda: actor.broker.flush("default")):
        with pytest.raises(ConnectionClosed, match="no node can be reached") as raised:
            call()
        assert pickle.loads(pickle.dumps(raised.value)).code == "unreachable"  # noqa: S301
    with pytest.raises(BrokerError, match="priority") as raised:
        dramatiq_actor(lambda: None, servers, "errors").send_with_options(broker_priority=99)
    assert isinstance(raised.value, corgi.CorgiError)
    assert not isinstance(raised.value, ConnectionClosed)


# Taskiq


@asynccontextmanager
async def taskiq_worker(broker, **options):
    from taskiq.receiver import Receiver

    stop = asyncio.Event()
    listening = asyncio.create_task(Receiver(broker, **{"max_async_tasks": 2} | options).listen(stop))
    try:
        yield stop
    finally:
        stop.set()
        await listening
        await broker.shutdown()


def taskiq_broker(url, prefix, attempts=5, **options):
    from corgi.contrib.taskiq import CorgiBroker, CorgiResultBackend

    backend = CorgiResultBackend(url, prefix=prefix, **options)
    return CorgiBroker(url, prefix=prefix, attempts=attempts, **options).with_result_backend(backend)


async def taskiq_result(sent):
    return await sent.wait_result(check_interval=0.02, timeout=PATIENCE_S)


@raises_in_run_path
async def test_taskiq_results_retries_and_dead_letters(capsys):
    application, client = (runpy.run_path(str(EXAMPLES / "taskiq_app.py")) for _ in range(2))
    async with taskiq_worker(application["broker"]):
        result = await taskiq_result(await client["divide"].kiq(1, 0))
        unknown = await taskiq_result(await client["broker"].register_task(lambda: None, "unknown").kiq())
        await client["main"]()
        events, letters = await asyncio.to_thread(failures, "taskiq.default", 3)
    assert (type(result.error), capsys.readouterr().out) == (ZeroDivisionError, "2.0\n")
    assert "does not know this task" in str(unknown.error)
    assert sorted(events) == [("dead", f"LookupError: {unknown.error}"), ("dead", DIVISION), ("failed", DIVISION)]
    assert len(letters) == 2


@pytest.mark.parametrize("batches_fail", [False, True])
async def test_taskiq_results_share_writes_and_precede_acknowledgements(servers, monkeypatch, batches_fail):
    from corgi.contrib.jobs import ResultStore

    async def held(store, mq, items, **options):
        sizes.append(len(items))
        await allowed.wait()
        return set(range(len(items))) if batches_fail else await put_many(store, mq, items, **options)

    async def echo(number):
        calls.append(number)
        return number

    sizes, calls, allowed, put_many = [], [], asyncio.Event(), ResultStore.put_many
    monkeypatch.setattr(ResultStore, "put_many", held)
    monkeypatch.setattr("taskiq.receiver.receiver.time", lambda: 0.0)  # so every task is short
    prefix = f"batches-{batches_fail:d}"
    broker = taskiq_broker(servers, prefix)
    task = broker.register_task(echo, "echo")
    sent = [await task.kiq(number) for number in range(20)]
    assert not await sent[0].is_ready()  # which connects the backend
    async with corgi.connect(servers) as mq, taskiq_worker(broker, max_async_tasks=20):
        await eventually(lambda: len(calls) == 20 and sizes)
        unsettled = (await mq.queues.stats(f"{prefix}.default", group=jobs.GROUP)).unsettled
        allowed.set()
        assert [(await taskiq_result(one)).return_value for one in sent] == list(range(20))
    assert (unsettled, sum(sizes)) == (20, 20)
    assert len(sizes) <= 3


async def test_taskiq_fails_an_exhausted_task(servers):
    broker = taskiq_broker(servers, "exhausted-task", attempts=1)
    sent = await broker.register_task(lambda: "ran", "task").kiq()
    await asyncio.to_thread(use_an_attempt, "exhausted-task.default")
    async with taskiq_worker(broker):
        assert type((await taskiq_result(sent)).error).__name__ == "WorkerLostError"


async def test_taskiq_redelivers_after_a_middleware_error(servers):
    from taskiq import TaskiqMiddleware

    errors = [OSError("once")]

    class Failing(TaskiqMiddleware):
        def post_execute(self, message, result):
            if errors:
                raise errors.pop()

    broker = taskiq_broker(servers, "middleware").with_middlewares(Failing())
    task = broker.register_task(lambda: len(errors), "task")
    async with taskiq_worker(broker):
        assert (await taskiq_result(await task.kiq())).return_value == 0


async def test_taskiq_fails_a_task_whose_middleware_always_raises(servers):
    from taskiq import TaskiqMiddleware

    class Failing(TaskiqMiddleware):
        def pre_execute(self, message):
            raise OSError("always")

    broker = taskiq_broker(servers, "broken-middleware", attempts=2).with_middlewares(Failing())
    task = broker.register_task(lambda: "ran", "task")
    async with taskiq_worker(broker):
        assert str((await taskiq_result(await task.kiq())).error) == "always"


async def test_taskiq_worker_runs_its_only_task(servers):
    from taskiq.receiver import Receiver

    broker = taskiq_broker(servers, "one-task")
    sent = await broker.register_task(lambda: "ran", "task").kiq()
    try:
        await Receiver(broker, max_tasks_to_execute=1).listen(asyncio.Event())
        assert (await sent.get_result()).return_value == "ran"
    finally:
        await broker.shutdown()


async def test_taskiq_returns_tasks_that_wait_for_a_thread(servers):
    broker, running, finish, ran = taskiq_broker(servers, "pool"), threading.Event(), threading.Event(), []

    def block():
        ran.append(None)
        running.set()
        finish.wait(PATIENCE_S)

    task = broker.register_task(block, "task")
    for _ in range(4):
        await task.kiq()
    with ThreadPoolExecutor(1) as pool:
        async with taskiq_worker(broker, executor=pool, max_async_tasks=10) as stop, corgi.connect(servers) as mq:
            await asyncio.to_thread(running.wait, PATIENCE_S)
            stop.set()
            async with mq.receiver("pool.default", group="workers") as other, asyncio.timeout(PATIENCE_S):
                assert [(await other.receive(1))[0].attempt for _ in range(3)] == [1, 1, 1]
                finish.set()
    assert len(ran) == 1


async def test_taskiq_retry_survives_an_outage(node):
    from taskiq import SimpleRetryMiddleware

    runs, killed = [], asyncio.Event()

    async def flaky():
        runs.append(None)
        if len(runs) > 1:
            return len(runs)
        node.kill(1)
        killed.set()
        raise ValueError

    broker = taskiq_broker(node.native, "outage", **IMPATIENT).with_middlewares(SimpleRetryMiddleware())
    patient = taskiq_broker(node.native, "outage")
    broker.register_task(flaky, "task")
    sent = await patient.register_task(flaky, "task", retry_on_error=True).kiq()
    async with taskiq_worker(broker):
        await killed.wait()
        await asyncio.to_thread(outlast_timeouts, node)
        assert (await taskiq_result(sent)).return_value == 2
    await patient.shutdown()


async def test_taskiq_error_does_not_replace_the_result_of_its_retry(servers):
    from taskiq import SimpleRetryMiddleware, TaskiqMiddleware

    runs, saved = [], []

    class SlowFirstAttempt(TaskiqMiddleware):
        async def post_execute(self, message, result):
            await eventually(lambda: saved or not result.is_err)

        def post_save(self, message, result):
            saved.append(result)

    async def flaky():
        runs.append(None)
        if len(runs) == 1:
            raise ValueError
        return await sent.is_ready()

    retries = SimpleRetryMiddleware(no_result_on_retry=False)
    broker = taskiq_broker(servers, "overtaken").with_middlewares(retries, SlowFirstAttempt())
    sent = await broker.register_task(flaky, "task", retry_on_error=True).kiq()
    async with taskiq_worker(broker):
        await eventually(lambda: len(saved) == 2)
        assert (await sent.get_result()).return_value is True


async def test_taskiq_error_is_not_stored_for_another_task(servers):
    from taskiq import SimpleRetryMiddleware

    saved = []

    class Alerting(SimpleRetryMiddleware):
        async def on_error(self, message, result, exception):
            await alert.kicker().with_task_id("alert").with_labels(delay=3600).kiq()

        def post_save(self, message, result):
            saved.append(result)

    async def failing():
        raise ValueError

    broker = taskiq_broker(servers, "alerting").with_middlewares(Alerting(no_result_on_retry=False))
    alert = broker.register_task(lambda: None, "alert")
    sent = await broker.register_task(failing, "task").kiq()
    async with taskiq_worker(broker):
        await eventually(lambda: saved)
        assert (await sent.is_ready(), await broker.result_backend.is_result_ready("alert")) == (True, False)


async def test_taskiq_raises_its_own_errors(nowhere):
    from taskiq.exceptions import ResultGetError, SendTaskError, TaskiqError

    from corgi.contrib.taskiq import CorgiScheduleSource

    broker = taskiq_broker(nowhere, "errors", connect_timeout=0.05)
    for call, kind in (
        (broker.register_task(lambda: None, "task").kiq, SendTaskError),
        (lambda: broker.result_backend.get_progress("id"), ResultGetError),
        (CorgiScheduleSource(nowhere, connect_timeout=0.05).get_schedules, TaskiqError),
    ):
        with pytest.raises(kind) as raised:
            await call()
        assert raised.value.__cause__.code == "unreachable"
        assert repr(raised.value)


async def test_taskiq_schedules_are_shared_and_single_ones_are_deleted(servers):
    from taskiq import ScheduledTask

    from corgi.contrib.taskiq import CorgiScheduleSource

    writer, reader = CorgiScheduleSource(servers), CorgiScheduleSource(servers)
    fields = {"task_name": "divide", "labels": {}, "args": [1, 2], "kwargs": {}}
    recurring, single = ScheduledTask(cron="* * * * *", **fields), ScheduledTask(time=datetime.now(UTC), **fields)
    for schedule in (recurring, single):
        await writer.add_schedule(schedule)
        assert schedule in await reader.get_schedules()
        await reader.post_send(schedule)
    assert await writer.get_schedules() == [recurring]
    await asyncio.gather(writer.shutdown(), reader.shutdown())


# Django and FastStream


def test_django_priorities_delays_transactions_and_failures(monkeypatch):
    monkeypatch.setenv(
        "PYTHONPATH",
        os.pathsep.join((str(EXAMPLES), str(HERE), str(HERE.parent))),
        prepend=os.pathsep if os.environ.get("PYTHONPATH") else None,
    )
    program = [sys.executable, "-c", "import django_scenario; django_scenario.check()"]
    done = subprocess.run(program, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (done.returncode, done.stdout) == (0, "2.0\n"), done.stderr
    assert DIVISION in failures("django.default", 1)[1]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("flavour", ["kafka", "confluent"])
async def test_faststream_works_through_the_kafka_protocol(flavour):
    module = importlib.import_module(f"faststream.{flavour}")
    node = Broker(kafka=True)
    await node.start()
    try:
        async with corgi.connect(node.servers) as mq:
            for topic in ("orders", "totals"):
                await mq.topics.create(topic)
            broker = module.KafkaBroker(node.kafka_servers)

            @broker.subscriber("orders", group_id="billing", auto_offset_reset="earliest")
            @broker.publisher("totals")
            async def total(price: int, count: int) -> int:
                return price * count

            await broker.start()
            try:
                await broker.publish({"price": 6, "count": 7}, "orders")
                async with mq.subscribe("totals", start="earliest") as totals:
                    assert (await anext(totals)).value == b"42"
            finally:
                await broker.stop()
    finally:
        await node.stop()
