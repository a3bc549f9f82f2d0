"""Tasks and checks that need a configured Django. ``test_task_adapters`` runs ``check`` in a new process."""

import threading
from datetime import timedelta

import django_app
from django.core.management import execute_from_command_line
from django.db import transaction
from django.utils import timezone

import corgi
from corgi.contrib.django.framework import exceptions, signals
from corgi.contrib.jobs.workers import TIMEOUTS
from waiting import PATIENCE_S, eventually_sync

TIMEOUTS.update(dict.fromkeys(TIMEOUTS, PATIENCE_S))
ran = []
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


def is_finished(result):
    result.refresh()
    return result.is_finished


def finished(result):
    eventually_sync(lambda: is_finished(result))
    return result


def check():
    check_late_ending(fails=True)
    check_late_ending(fails=False)
    check_exhausted_task()
    check_order_and_failures()
    check_errors()
    check_example()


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


def check_exhausted_task():
    position.get_backend().settings["CRASHES"] = 1
    exhausted = position.enqueue()
    with corgi.connect_sync() as mq, mq.receiver("django.default", group="workers") as receiver:
        receiver.receive()[0].retry(after=0.001).result()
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


def check_example():
    client = threading.Thread(target=django_app.main)
    client.start()
    work_until(lambda: not client.is_alive())
