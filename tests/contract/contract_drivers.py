"""One driver for each way to consume a queue. To add one, write its application in ``apps`` and add a row here.

An application's module has ``send(queue, name)``, the exception class ``ERRORS`` that its framework raises in an
outage, and optionally ``outcome(sent)``. Its worker runs ``contract_task`` in ``SLOTS`` slots.
"""

from __future__ import annotations

from dataclasses import dataclass

from apps.contract_terms import SLOTS


@dataclass(frozen=True)
class Driver:
    """How to run the workers of one framework, and how they differ.

    Attributes:
        name: The name in reports and in the variable CONTRACT.
        prefix: Its application is ``contract_PREFIX``, and a queue is the topic ``PREFIX.QUEUE``, or ``sqs-QUEUE``.
        command: The arguments of ``python -m`` that start a worker. ``{queue}`` and ``{worker}`` are replaced.
        adapter: Whether it creates its topics, stores results, and outlives a missing or replaced cluster.
        prefetches: Whether a busy worker always holds further tasks.
        timed_leases: Whether a lease ends at a deadline, even if its worker is alive.
        outwaits_stalls: Whether a publish that gets no answer waits for a minute, instead of failing within seconds.
        quick: Whether ``make integration`` includes it.
    """

    name: str
    prefix: str
    command: str
    adapter: bool = True
    prefetches: bool = True
    timed_leases: bool = False
    outwaits_stalls: bool = False
    quick: bool = True


_CELERY = f"celery -A contract_celery worker -c {SLOTS} -Q {{queue}} -n {{queue}}-{{worker}} --without-mingle -P"
_TASKIQ = "taskiq worker contract_taskiq:broker --workers 1"

DRIVERS = (
    Driver("run", "sdk", "contract_sdk run", adapter=False, prefetches=False),
    Driver("receiver", "sdk", "contract_sdk receiver", adapter=False),
    Driver("http", "http", "contract_http", adapter=False, prefetches=False, timed_leases=True),
    Driver("sqs", "sqs", "contract_sqs", adapter=False, prefetches=False, timed_leases=True, quick=False),
    Driver("prefork", "celery", f"{_CELERY} prefork", outwaits_stalls=True),
    Driver("gevent", "celery", f"{_CELERY} gevent", outwaits_stalls=True),
    Driver("django", "django", f"contract_django corgi_worker --threads {SLOTS} --queue {{queue}}", prefetches=False),
    Driver("dramatiq", "dramatiq", f"dramatiq contract_dramatiq --processes 1 --threads {SLOTS}"),
    Driver("taskiq", "taskiq", f"{_TASKIQ} --max-async-tasks {SLOTS} --max-prefetch {SLOTS}"),
)
