"""Apps with real threads, processes and sockets: plain functions, blocking calls, commands, rights and the fixture."""

import asyncio
import json
import os
import re
import shlex
import subprocess
import sys
import threading
from contextlib import contextmanager
from contextvars import ContextVar

import pytest
from app_support import Invoice, Order, working

import corgi
from corgi.testing.embedded import Broker
from corgi.testing.plugin import corgi_embedded
from results_support import error_of
from waiting import PATIENCE_S, eventually

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long

JOBS = """
import os
import corgi

app = corgi.App(os.environ["APP"])
other = corgi.App(os.environ["APP"] + "-other")

@other.job()
def audit(number: int) -> None: ...

@app.job(rate=os.environ.get("RATE", "1000/s"))
def double(number: int) -> int:
    audit.sync.submit(number)
    return 2 * number

@app.job(schedule="@yearly")
async def idle() -> None: ...
"""
FORKS = """
import ctypes, os, jobs

def in_child(fork):
    if not (pid := fork()):
        try:
            os._exit(jobs.double.sync.request(3, timeout=300))
        finally:
            os._exit(99)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

first = jobs.double.sync.submit(1)
print(first.result(300), in_child(os.fork), in_child(ctypes.PyDLL(None).fork), jobs.double.sync.submit(2).result(300))
"""
GREEN = """
from gevent import monkey; monkey.patch_all()
import asyncio, gevent, jobs

callers = [gevent.spawn(lambda number: jobs.double.sync.submit(number).result(300), n) for n in range(3)]
print(*[caller.get() for caller in callers], asyncio._get_running_loop())
"""


def bill(order: Order) -> Invoice:
    return Invoice(250 * order.pieces)


def test_fixture_runs_an_app_without_its_backoffs(corgi_embedded, closed_port):
    app = corgi.App("shop", connection=corgi.connect(closed_port))
    billing = app.job()(bill)

    @app.job(backoff="1h")
    def checkout(order: Order, job: corgi.Context) -> str:
        if job.attempt < 4:
            raise ConnectionError
        return billing.sync.submit(order).id

    job = checkout.sync.submit(Order("ada", 2))
    batch = billing.sync.submit_batch(Order("bob", number) for number in range(2))
    assert corgi_embedded.run_until_idle_sync(app).failed == 3
    assert billing.sync.job(job.result()).result() == Invoice(500)
    assert batch.results() == [Invoice(0), Invoice(250)]


async def test_plain_hook_runs_in_the_thread_of_its_function(corgi_embedded):
    app, local, session = corgi.App("shop"), threading.local(), ContextVar("session")

    @app.around
    async def on_loop(job):
        session.set(job.id)
        yield

    @app.around
    def in_place(job):
        local.job = job.id
        yield

    @app.job()
    def plain() -> list[str]:
        assert threading.current_thread() is not threading.main_thread()
        return [local.job, session.get()]

    job = await plain.submit()
    await corgi_embedded.run_until_idle(app)
    assert await job.result() == [job.id, job.id]


async def test_plain_function_sees_a_cancellation_and_keeps_its_key(corgi_embedded):
    app, events, may_end = corgi.App("shop"), [], threading.Event()

    @app.job()
    def wait(number: int, job: corgi.Context) -> None:
        events.append(("started", number))
        if number == 1:
            while not (job.cancelled and may_end.is_set()):
                may_end.wait(0.01)
        events.append(("ended", number))

    first, second = [await wait.submit(number, key="k") for number in (1, 2)]
    async with working(app):
        await eventually(lambda: events)
        assert await first.cancel()
        may_end.set()
        await second.result(PATIENCE_S)
    assert events == [("started", 1), ("ended", 1), ("started", 2), ("ended", 2)]


async def test_plain_function_is_abandoned_at_its_timeout(corgi_embedded):
    app, abandoned = corgi.App("shop"), threading.Event()

    @app.job(attempts=1, timeout="50ms")
    def slow(job: corgi.Context) -> None:
        while not job.abandoned:
            abandoned.wait(0.01)
        abandoned.set()

    job = await slow.submit()
    await corgi_embedded.run_until_idle(app)
    assert (await job.status()).state == "dead"
    assert await asyncio.to_thread(abandoned.wait, PATIENCE_S)


async def test_blocking_call_on_the_workers_loop_is_refused(servers, name):
    app = corgi.App(name[-60:])
    billing = app.job()(bill)

    @app.job(attempts=1)
    async def mistaken() -> None:
        billing.sync.submit(Order("ada"))

    async with corgi.connect(servers) as mq, working(app, mq):
        await asyncio.sleep(0)
        assert "own event loop thread" in (await error_of((await mistaken.submit()).result(PATIENCE_S))).error


def test_each_event_loop_gets_a_client_that_ends_with_it(servers, name):
    app = corgi.App(name[-60:], connection=corgi.connect(servers))
    billing = app.job()(bill)
    jobs = [asyncio.run(billing.submit(Order("ada"))) for _ in range(3)]
    resumed = billing.job(jobs[0].id)
    assert [asyncio.run(resumed.status()).state for _ in range(2)] == ["ready", "ready"]
    assert len(app._link()._clients.by_loop) == 1


async def test_trace_continues_from_the_submitter(corgi_embedded, monkeypatch):
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from corgi.contrib import otel

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(otel, "_tracer", provider.get_tracer("test"))
    app = corgi.App("shop")
    otel.instrument(app)
    billing = app.job()(bill)

    @app.job()
    def checkout(order: Order) -> None:
        billing.sync.submit(order)

    with otel._tracer.start_as_current_span("request"):
        await checkout.submit(Order("ada"))
    await corgi_embedded.run_until_idle(app)
    spans = {span.context.span_id: span for span in exporter.get_finished_spans()}
    assert {span.name: span.parent and spans[span.parent.span_id].name for span in spans.values()} == {
        "request": None,
        "send shop.checkout": "request",
        "process shop.checkout": "send shop.checkout",
        "send shop.bill": "process shop.checkout",
        "process shop.bill": "send shop.bill",
    }


async def test_missing_right_names_the_administrators_command(tmp_path):
    async def as_administrator(error):
        assert (error.code, error.in_doubt) == ("permission-denied", False)
        words = shlex.split(re.search(r"must run: (.*) \(or", error.hint)[1])
        command = [sys.executable, "-m", *words, "--cluster", f"corgi://admin:secret@{broker.servers}"]
        await asyncio.to_thread(subprocess.run, command, check=True)

    async def exit_of(command, login):
        (tmp_path / "jobs.py").write_text(JOBS)
        words = ["app", command, "jobs:app", "--cluster", f"corgi://{login}@{broker.servers}"]
        options = {"cwd": tmp_path, "env": os.environ | {"APP": "shop"}, "check": False}
        return (await asyncio.to_thread(subprocess.run, [sys.executable, "-m", "corgi", *words], **options)).returncode

    def app_as(user):
        app = corgi.App("shop", connection=corgi.connect(broker.servers, user=user, password="pw"))
        app.job(rate="100/s", partitions=2)(bill)
        return app

    async with Broker(tmp_path / "data", admin_password="secret") as broker:
        async with corgi.connect(broker.servers, user="admin", password="secret") as admin:
            await admin.users.add("web", password="pw", publish=["shop.*"])
            await admin.users.add("worker", password="pw", consume=["shop.*"], groups=["workers"])
        web, worker = app_as("web"), app_as("worker")
        billing = web.functions["bill"]
        await as_administrator(await error_of(worker.run(until_idle=True)))
        job = await billing.submit(Order("ada"))
        await worker.run(until_idle=True)
        assert await job.result() == Invoice(250)
        assert (await exit_of("check", "worker:pw"), await exit_of("apply", "worker:pw")) == (0, 4)
        for app in (web, worker):
            await (await app.client()).close()


@pytest.fixture
def project(tmp_path, servers, name):
    def run(*words, **variables):
        command = [sys.executable, *words]
        return subprocess.run(
            command, cwd=tmp_path, env=environment | variables, capture_output=True, text=True, check=False
        )

    @contextmanager
    def worker(*options):
        command = [sys.executable, "-m", "corgi", "worker", "jobs:app", "--cluster", servers, *options]
        with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"APP": run.app}) as process:
            try:
                yield
            finally:
                process.terminate()
        assert process.returncode == 0

    (tmp_path / "jobs.py").write_text(JOBS)
    run.app, run.worker = name[-50:], worker
    environment = os.environ | {"APP": run.app, "CORGI_CLUSTER": servers}
    return run


def test_blocking_submits_work_after_a_fork_and_under_gevent(project, servers):
    with project.worker("--only", "double", "--concurrency", "2"), corgi.connect_sync(servers) as mq:
        assert (forked := project("-W", "ignore", "-c", FORKS)).stdout == "2 6 6 4\n", forked.stderr
        assert (green := project("-c", GREEN)).stdout == "0 2 4 None\n", green.stderr
        assert mq.queues.stats(f"{project.app}-other.audit", group="workers").ready == 7
        assert f"{project.app}.idle" not in [topic.name for topic in mq.topics.list()]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("worker", "jobs:app", "--only", "triple"), "has no function 'triple'"),
        (("worker", "jobs:double"), "--only double"),
        (("app", "check", "jobs:double"), "is not a corgi.App"),
    ],
)
def test_command_explains_a_wrong_name(project, words, text):
    done = project("-m", "corgi", *words)
    assert done.returncode == 2
    assert text in done.stderr
    assert "Traceback" not in done.stderr


def test_apply_stores_what_check_shows(project):
    def states(command, part="differences", **variables):
        done = project("-m", "corgi", "app", command, "jobs:app", "-o", "json", **variables)
        return [(one["subject"], one["state"]) for one in json.loads(done.stdout)[part]]

    missing = [(subject, "missing") for subject in ("topic", "rate", "topic", "schedule")]
    assert states("check") == states("apply", "applied") == missing
    changed = project("-m", "corgi", "app", "check", "jobs:app", RATE="5/s")
    assert re.search(r"rate +different +1000/s +5/s", changed.stdout)
    assert "(was 1000/s)" in project("-m", "corgi", "app", "apply", "jobs:app", RATE="5/s").stderr
    assert states("check", RATE="5/s") == []
