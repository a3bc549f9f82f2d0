"""Tasks and checks that need a configured Django. ``test_task_adapters`` runs this as a worker and as a client."""

import os
import sys
from datetime import timedelta

import django_app
from django.core.management import execute_from_command_line
from django.db import transaction
from django.utils import timezone

import corgi
from corgi.contrib.django.framework import exceptions, signals

ran = []
signals.task_finished.connect(lambda task_result, **_: ran.append(task_result.id), weak=False)


@django_app.task(takes_context=True)
async def position(context):
    return [len(ran), context.attempt]


@django_app.task
def crash():
    os._exit(1)


def finished(result):
    with corgi.connect_sync() as mq:
        after = -1
        while not result.is_finished:
            after = mq.get("django-results", result.id, after=after, wait="1m").offset
            result.refresh()
    return result


def check():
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
    execute_from_command_line(["", "corgi_worker", "--burst", "--threads", "1"])
    assert (finished(high).return_value, finished(low).return_value) == ([0, 1], [1, 1])
    assert finished(failing).errors[0].exception_class is ZeroDivisionError
    assert position.get_result(later.id).status == "READY"


if __name__ == "__main__":
    import django_scenario as module

    if sys.argv[1] == "check":
        module.check()
    elif sys.argv[1] == "crash":
        sys.stdout.write(module.crash.enqueue().id)
    elif sys.argv[1] == "result":
        sys.stdout.write(module.finished(module.crash.get_result(sys.argv[2])).errors[0].exception_class.__name__)
    else:
        django_app.divide.get_backend().settings["CRASHES"] = 1
        execute_from_command_line()
