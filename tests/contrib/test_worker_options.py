"""Every adapter takes the same worker options, and opens its receivers with them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import celery
import django.conf
import kombu
import pytest
from django.core.exceptions import ImproperlyConfigured

import corgi
from corgi.client.blocking.loop_thread import LoopThread
from corgi.contrib import dramatiq as corgi_dramatiq
from corgi.contrib import jobs
from corgi.contrib import taskiq as corgi_taskiq
from corgi.contrib.celery.endings import EndedTasks
from corgi.contrib.jobs import endings
from corgi.integration import seconds
from waiting import eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]


@pytest.fixture(autouse=True)
def _django_settings(monkeypatch):
    defaults = django.conf.UserSettingsHolder(django.conf.global_settings)
    monkeypatch.setitem(vars(django.conf.settings), "_wrapped", defaults)


@pytest.fixture
def receivers(monkeypatch):
    """The attempts and the seconds of the session of each receiver that is opened."""
    opened = set()
    receiver = corgi.Corgi.receiver

    def record(mq, topics, **options):
        opened.add((options["attempts"], seconds(options["session_timeout"])))
        return receiver(mq, topics, **options)

    monkeypatch.setattr(corgi.Corgi, "receiver", record)
    yield opened
    jobs.close_clients()


@contextmanager
def celery_worker(servers, **options):
    with celery.Celery(broker=f"corgi://{servers}", set_as_current=False) as app:
        app.conf.broker_transport_options = options
        with (
            app.connection_for_read() as connection,
            kombu.Consumer(connection.default_channel, [kombu.Queue("options")]) as tasks,
        ):
            consumer = SimpleNamespace(task_consumer=tasks, steps=Mock())
            step = EndedTasks(consumer)
            step.start(consumer)
            yield
            step.stop(consumer)


@contextmanager
def django_worker(servers, **options):
    from corgi.contrib.django import CorgiBackend
    from corgi.contrib.django.worker import Worker

    settings = {name.upper(): value for name, value in options.items()}
    worker = Worker(CorgiBackend("default", {"OPTIONS": {"URL": servers, **settings}}), ["options"], 1)
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(worker.run)
        try:
            yield
        finally:
            worker.stop()
        running.result()


@contextmanager
def dramatiq_worker(servers, **options):
    broker = corgi_dramatiq.CorgiBroker(servers, middleware=[], **options)
    broker.declare_queue("options")
    with closing(broker.consume("options", timeout=1)) as consumer:
        next(consumer)
        yield


@contextmanager
def taskiq_worker(servers, **options):
    broker = corgi_taskiq.CorgiBroker(servers, queues="options", **options)

    async def listen():
        return asyncio.ensure_future(anext(broker.listen()))

    async def stop():
        listening.cancel()
        await asyncio.wait((listening,))
        await broker.shutdown()

    with closing(LoopThread()) as thread:
        listening = thread.call(listen)
        try:
            yield
        finally:
            thread.call(stop)


def check_receivers(receivers, attempts, session_s):
    """Wait for the receiver of tasks and for that of end notices, and compare their options."""
    eventually_sync(lambda: len(receivers) == 2)
    assert receivers == {(attempts, session_s), (endings.ATTEMPTS, session_s)}


WORKERS = [celery_worker, django_worker, dramatiq_worker, taskiq_worker]


@pytest.mark.parametrize(
    ("worker", "session_s"), [(celery_worker, 10), (django_worker, 10), (dramatiq_worker, 60), (taskiq_worker, 60)]
)
def test_defaults(worker, session_s, servers, receivers):
    with worker(servers):
        check_receivers(receivers, 5, session_s)


@pytest.mark.parametrize("worker", WORKERS)
def test_options_reach_the_receivers(worker, servers, receivers):
    with worker(servers, attempts=3, session_timeout="2m"):
        check_receivers(receivers, 3, 120)


@pytest.mark.parametrize("worker", WORKERS)
@pytest.mark.parametrize(("option", "value"), [("attempts", 0), ("session_timeout", "1ms")])
def test_invalid_option_is_refused_at_the_start(worker, option, value, servers):
    with pytest.raises((corgi.CorgiError, ImproperlyConfigured), match=option), worker(servers, **{option: value}):
        pass
