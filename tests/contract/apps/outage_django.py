"""The Django project of the outage matrix."""

from datetime import timedelta

import django
from django.conf import settings
from django.utils import timezone
from outage_steps import PREFIX, SESSION_S, SLOTS, TIMEOUTS, URL, is_first_run, log, meet_outage
from outage_terms import Cell

OPTIONS = {"URL": URL, "PREFIX": PREFIX, "SESSION_TIMEOUT": SESSION_S, "CONNECT": TIMEOUTS}
settings.configure(
    INSTALLED_APPS=["corgi.contrib.django"],
    TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "QUEUES": [], "OPTIONS": OPTIONS}},
)
django.setup()

from corgi.contrib.django import BackendError  # noqa: E402 - it needs the settings
from corgi.contrib.django.framework import signals, tasks  # noqa: E402

ERRORS = BackendError
WORKER = f"django corgi_worker --threads {SLOTS} --queue default"


@tasks.task
def step(text: str) -> None:
    pass


@tasks.task
def perform(name: str) -> None:
    cell = Cell.named(name)
    assert is_first_run(cell), "Django has no retries"
    if cell.earlier_queue is not None:
        send("earlier", cell.earlier_queue, 0)
    meet_outage(cell)
    if cell.kind in ("plain", "delayed"):
        send(name, cell.queue, cell.delay_s)


def _log_ending(task_result, **_: object) -> None:
    log("ended", Cell.named(task_result.args[0]), error="".join(error.traceback for error in task_result.errors))


signals.task_finished.connect(_log_ending)


def start(cell: Cell):
    return perform.enqueue(cell.name)


def has_result(result) -> bool:
    result.refresh()
    return result.status == "SUCCESSFUL"


def send(text: str, queue: str, delay_s: float) -> None:
    due = timezone.now() + timedelta(seconds=delay_s) if delay_s else None
    step.using(queue_name=queue, run_after=due).enqueue(text)


READS = {"state": (lambda: step.get_result("missing"), [BackendError])}
