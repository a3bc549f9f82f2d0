"""The migration guide's recipe keeps the order of Redis priorities, where 0 and no priority are the most urgent."""

import re
from pathlib import Path

import pytest
from celery import Celery

import corgi
from corgi.contrib import jobs
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("patient_adapters")]

TASKS = ("newsletter", "receipt", "report")
GUIDE = Path(__file__).parents[2] / "docs/getting-started/celery-migration.md"


def do_nothing() -> None:
    pass


def recipe() -> str:
    section = GUIDE.read_text(encoding="utf-8").partition("## Convert Redis priorities")[2]
    return re.findall(r"```python\n(.*?)```", section, re.S)[0]


def delivered_tasks(servers: str, count: int) -> list[str]:
    """Return the tasks' names in the order in which a worker that takes one at a time gets them."""
    names = []
    with corgi.connect_sync(servers) as mq, mq.receiver("celery.celery", group=jobs.GROUP, prefetch=1) as receiver:
        for _ in range(count):
            [message] = receiver.receive(1, PATIENCE_S)
            names.append(message.header("task").decode())
            message.ack().result()
    return names


def test_tasks_without_a_priority_stay_ahead_of_bulk_tasks(servers: str) -> None:
    try:
        with Celery("shop", broker=f"corgi://{servers}", set_as_current=False) as app:
            tasks = {name: app.task(name=f"shop.{name}", shared=False)(do_nothing) for name in TASKS}
            exec(recipe(), {"app": app, **tasks})  # noqa: S102 - our own manual
        assert delivered_tasks(servers, 4) == ["shop.receipt", "billing.charge", "shop.report", "shop.newsletter"]
    finally:
        jobs.close_clients()
