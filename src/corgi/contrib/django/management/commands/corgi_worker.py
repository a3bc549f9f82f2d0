"""``manage.py corgi_worker``: run tasks."""

import os
import signal
import threading
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from corgi import CorgiError
from corgi.contrib.django.backend import CorgiBackend
from corgi.contrib.django.framework import tasks
from corgi.contrib.django.worker import Worker

THREADS_MAX = 512


class Command(BaseCommand):  # type: ignore[misc]
    help = "Run the tasks of a Corgi backend. SIGTERM or Ctrl-C waits for running tasks; a second signal does not."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="the alias in TASKS (default: %(default)s)")
        parser.add_argument("--queue", action="append", help="a queue to read; repeatable (default: all of QUEUES)")
        parser.add_argument("--threads", type=int, default=4, help="tasks that run at once (default: %(default)s)")
        parser.add_argument("--burst", action="store_true", help="exit when no task is waiting")

    def handle(self, *_: object, **options: Any) -> None:
        alias = options["backend"]
        backend = tasks.task_backends[alias] if alias in list(tasks.task_backends) else None
        if not isinstance(backend, CorgiBackend):
            raise CommandError(f"TASKS[{alias!r}]['BACKEND'] must be 'corgi.contrib.django.CorgiBackend'")
        queues = options["queue"] or sorted(backend.queues) or ["default"]
        if backend.queues and (unknown := set(queues) - backend.queues):
            raise CommandError(f"the queue {min(unknown)!r} is not in QUEUES: {', '.join(sorted(backend.queues))}")
        if not 1 <= options["threads"] <= THREADS_MAX:
            raise CommandError(f"--threads must be from 1 to {THREADS_MAX}, not {options['threads']}")
        try:
            worker = Worker(backend, queues, options["threads"], burst=options["burst"])
            self.stderr.write(f"worker {worker.id} is reading {', '.join(queues)}", style_func=str)
            _run_until_signal(worker)
        except CorgiError as error:
            raise CommandError(str(error)) from None


def _run_until_signal(worker: Worker) -> None:
    numbers = (signal.SIGINT, signal.SIGTERM)

    def stop(*_: object) -> None:
        worker.stop()
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)

    def restore() -> None:
        while previous:
            signal.signal(*previous.popitem())

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, list(previous))  # none once the command has ended

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    forking = threading.local()
    previous = {number: signal.signal(number, stop) for number in numbers}
    if hasattr(os, "register_at_fork"):  # a task's child gets the usual handlers back, and no signal before that
        os.register_at_fork(before=block, after_in_child=restore)
        os.register_at_fork(after_in_parent=unblock, after_in_child=unblock)
    try:
        worker.run()
    finally:
        restore()
