"""Tasks and checks that need a configured Django. ``test_task_adapters`` runs ``check`` in a new process."""

import multiprocessing
import signal
import sys
import threading
import time
from contextvars import ContextVar
from datetime import timedelta

import django
import pytest
from django.conf import settings
from django.core.cache import caches
from django.core.management import execute_from_command_line
from django.db import transaction
from django.utils import timezone

import corgi
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.workers import TIMEOUTS
from waiting import PATIENCE_S, eventually_sync

settings.configure(
    INSTALLED_APPS=["corgi.contrib.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "OPTIONS": {"ENQUEUE_ON_COMMIT": True}}},
)
django.setup()

import django_app  # noqa: E402 - it needs the settings

from corgi.contrib.django.framework import exceptions, signals  # noqa: E402 - so does this

TIMEOUTS.update(dict.fromkeys(TIMEOUTS, PATIENCE_S))
ran = []
account = ContextVar("account", default="shared")
used_caches = []
signals.task_finished.connect(lambda task_result, **_: ran.append(task_result.id), weak=False)


@django_app.task(takes_context=True)
async def position(context):
    return [len(ran), context.attempt]


@django_app.task(takes_context=True)
def overtaken(context, fails):
    """End after another worker has stored the success of the next attempt."""
    backend = overtaken.get_backend()
    record = backend.load(context.task_result.id)
    backend.save(record | {"status": "SUCCESSFUL", "worker_ids": [*record["worker_ids"], "other"]})
    if fails:
        raise ValueError


@django_app.task()
def spoil(items, *, options, fails):
    items.append(object())
    options.clear()
    if fails:
        raise ValueError


@django_app.task()
def quote(text):
    raise ValueError(text)


@django_app.task()
def measure(text):
    return len(text)


@django_app.task()
def use_account(name):
    before = [account.get(), timezone.get_current_timezone_name()]
    account.set(name)
    timezone.activate("Asia/Tokyo")
    used_caches.append(caches["default"])
    return before


@django_app.task()
def inflate():
    return "x" * (9 << 20)


@django_app.task()
def terminate_child():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(PATIENCE_S / 4,))
    child.start()
    child.terminate()
    child.join()
    return child.exitcode


def is_finished(result):
    result.refresh()
    return result.is_finished


def finished(result):
    eventually_sync(lambda: is_finished(result))
    return result


def check():
    check_late_ending(fails=True)
    check_late_ending(fails=False)
    check_retry_of_shortened_status()
    check_exhausted_task()
    check_order_and_failures()
    check_contexts()
    check_errors()
    check_transaction_without_an_outbox()
    check_example()
    check_unruly_tasks()
    check_dead_thread()
    check_fork_keeps_blocked_signals()


def work():
    execute_from_command_line(["", "corgi_worker", "--burst", "--threads", "1"])


def work_until(condition):
    def work_and_check():
        work()
        return condition()

    eventually_sync(work_and_check)


def check_late_ending(*, fails):
    result = overtaken.enqueue(fails)
    work_until(lambda: result.id in ran)
    assert finished(result).status == "SUCCESSFUL"
    assert result.worker_ids[-1] == "other"


def check_contexts():
    """Tasks share the connections of their thread's caches, but no context variable."""
    results = [use_account.enqueue(name) for name in ("anna", "ben")]
    work_until(lambda: all(map(is_finished, results)))
    assert [result.return_value for result in results] == [["shared", timezone.get_default_timezone_name()]] * 2
    assert used_caches[0] is used_caches[1]
    assert used_caches[0] is not caches["default"], "a cache's client may not be thread-safe"


def check_retry_of_shortened_status():
    result = measure.enqueue("abc")
    backend = measure.get_backend()
    backend.save(backend.load(result.id) | {"args": None, "kwargs": None})
    use_an_attempt()
    work_until(lambda: is_finished(result))
    assert result.return_value == 3


def use_an_attempt():
    with corgi.connect_sync() as mq, mq.receiver("django.default", group="workers") as receiver:
        receiver.receive()[0].retry(after=0.001).result()


def check_exhausted_task():
    position.get_backend().worker_options = WorkerOptions(attempts=1)
    exhausted = position.enqueue()
    use_an_attempt()
    work_until(lambda: is_finished(exhausted))
    assert exhausted.errors[0].exception_class.__name__ == "WorkerLostError"
    ran.clear()


def check_order_and_failures():
    with transaction.atomic():
        dropped = position.enqueue()
        transaction.set_rollback(True)
    try:
        dropped.refresh()
        raise AssertionError("a task of a transaction that was rolled back was enqueued")
    except exceptions.TaskResultDoesNotExist:
        pass
    later = position.using(run_after=timezone.now() + timedelta(days=30)).enqueue()
    low, high = position.using(priority=-1).enqueue(), position.using(priority=100).enqueue()
    failing = django_app.divide.using(priority=-50).enqueue(1, 0)
    assert position.get_result(low.id).status == "READY"
    work()
    assert (finished(high).return_value, finished(low).return_value) == ([0, 1], [1, 1])
    assert finished(failing).errors[0].exception_class is ZeroDivisionError
    assert position.get_result(later.id).status == "READY"


def check_errors():
    try:
        django_app.divide.enqueue("x" * (9 << 20), 1)
        raise AssertionError("a task that is too large was enqueued")
    except exceptions.TaskException as error:
        code = error.code
    assert code == "record-too-large"


def check_transaction_without_an_outbox():
    kind = type(measure.get_backend())
    default, at_once = kind("default", {}), kind("default", {"OPTIONS": {"ENQUEUE_ON_COMMIT": False}})
    assert ([warning.id for warning in default.check()], at_once.check()) == (["corgi.W001"], [])
    with transaction.atomic():
        with pytest.raises(exceptions.TaskException, match="STORED_OUTBOX"):
            default.enqueue(measure, ["refused"], {})
        assert at_once.get_result(at_once.enqueue(measure, ["sent"], {}).id).status == "READY"
    assert default.get_result(default.enqueue(measure, ["outside"], {}).id).status == "READY"


def check_unruly_tasks():
    spoiled = [spoil.enqueue([1], options={"to": "ada"}, fails=fails) for fails in (False, True)]
    large = quote.enqueue("x" * ((8 << 20) - 50_000))
    inflated, parent = inflate.enqueue(), terminate_child.enqueue()
    work_until(lambda: {result.id for result in (*spoiled, large, inflated, parent)} <= set(ran))
    stored = [spoil.get_result(result.id) for result in spoiled]
    assert [result.status for result in stored] == ["SUCCESSFUL", "FAILED"]
    assert [(result.args, result.kwargs["options"]) for result in stored] == [([[1]], {"to": "ada"})] * 2
    assert finished(large).errors[0].exception_class is ValueError
    assert "record-too-large" in finished(inflated).errors[0].traceback
    assert finished(parent).return_value == -signal.SIGTERM


def check_dead_thread():
    def leave(**_):
        sys.exit(0)

    signals.task_finished.connect(leave)
    quote.enqueue("fails")
    with pytest.raises(RuntimeError, match="a thread of the worker has failed"):
        work_until(lambda: False)


def check_fork_keeps_blocked_signals():
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    child = multiprocessing.get_context("fork").Process(target=int)
    child.start()
    child.join()
    assert signal.pthread_sigmask(signal.SIG_SETMASK, before) == before | {signal.SIGTERM}


def check_example():
    client = threading.Thread(target=django_app.main)
    client.start()
    work_until(lambda: not client.is_alive())
