"""The Django project, which is its own ``manage.py``."""

import contract_task
import django
from contract_terms import ATTEMPTS, TIMEOUTS
from django.conf import settings
from django.core.management import execute_from_command_line

if not settings.configured:
    options = {"URL": contract_task.URL, "ATTEMPTS": ATTEMPTS, "CONNECT": TIMEOUTS}
    settings.configure(
        INSTALLED_APPS=["corgi.contrib.django"],
        TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "QUEUES": [], "OPTIONS": options}},
    )
    django.setup()

from corgi.contrib.django.framework import exceptions, tasks

ERRORS = exceptions.TaskException


@tasks.task
def perform(name: str) -> str:
    return contract_task.perform(name)


def send(queue: str, name: str, priority: int = 0):
    return perform.using(queue_name=queue, priority=priority).enqueue(name)


contract_task.SENDERS.append(send)


def outcome(result) -> str | None:
    result.refresh()
    return ("failed" if result.errors else result.return_value) if result.is_finished else None


if __name__ == "__main__":
    execute_from_command_line()
