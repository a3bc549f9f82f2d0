"""One driver for each way to consume a queue. To add one, write its application in ``apps`` and add a row here.

An application's module has ``send(queue, name)``, the exception class ``ERRORS`` that its framework raises in an
outage, and optionally ``outcome(sent)``. Its worker runs ``contract_task`` in ``SLOTS`` slots. ``send`` also
takes the options ``key``, ``priority`` and ``expires_s``, unless the driver is exempt from the scenarios that use them.
Through the gateway, it also takes the ``token`` of a caller.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from apps.contract_terms import SLOTS


@dataclass(frozen=True)
class Driver:
    """How to run the workers of one framework, and how they differ.

    Attributes:
        name: The name in reports and in the variable CONTRACT.
        prefix: Its application is ``contract_PREFIX``, and a queue is the topic ``PREFIX.QUEUE``, or ``sqs-QUEUE``.
        command: The arguments of ``python -m`` that start a worker. ``{queue}``, ``{worker}`` and ``{url}`` are set.
        adapter: Whether it creates its topics, stores results, and outlives a missing or replaced cluster.
        restarts: Whether it outlives a missing or replaced cluster although it is no adapter.
        results: Whether its topics have results, which its workers store.
        prefetches: Whether a busy worker always holds further tasks.
        timed_leases: Whether a lease can end in an outage or at a deadline, even if its worker is alive.
        outwaits_stalls: Whether a publish that gets no answer waits for a minute, instead of failing within seconds.
        drops_acks: Whether its client drops acknowledgements when the leader changes, so that a task is repeated.
        quick: Whether ``make integration`` includes it.
        exempt: The scenarios that its protocol cannot express, each with the reason.
        application: The module of its application, if that is not ``contract_PREFIX``.
    """

    name: str
    prefix: str
    command: str
    adapter: bool = True
    restarts: bool = False
    results: bool = False
    prefetches: bool = True
    timed_leases: bool = False
    outwaits_stalls: bool = False
    drops_acks: bool = False
    quick: bool = True
    exempt: Mapping[str, str] = field(default_factory=dict)
    application: str = ""

    @property
    def outlives_cluster(self) -> bool:
        return self.adapter or self.restarts

    @property
    def uses_gateway(self) -> bool:
        return self.prefix in ("http", "websocket", "sqs")


_CELERY = f"celery -A contract_celery worker -c {SLOTS} -Q {{queue}} -n {{queue}}-{{worker}} --without-mingle -P"
_TASKIQ = "taskiq worker contract_taskiq:broker --workers 1"
_DJANGO = f"contract_django corgi_worker --threads {SLOTS} --queue {{queue}}"

_NO_EXPIRY = {"expiry": "a task has no expiry time that the broker could see"}
_NO_KEYS = dict.fromkeys(("key_order", "key_concurrency"), "a task has no key")
_SQS = {
    "key_order": "a standard queue does not order its message groups",
    "priorities": "a message has no priority",
    "expiry": "only a whole queue has a retention period",
}
_WEBSOCKET = {"poison": "a gateway cannot tell a crash from a closed socket, which counts as no attempt"}

DRIVERS = (
    Driver("run", "sdk", "contract_sdk run", adapter=False, prefetches=False),
    Driver("batches", "sdk", "contract_sdk batches", adapter=False, prefetches=False, quick=False),
    Driver("results", "results", "contract_results", adapter=False, results=True, prefetches=False, quick=False),
    Driver(
        "worker", "worker", "corgi worker contract_worker:serve --cluster {url}", adapter=False, restarts=True,
        results=True, prefetches=False,
    ),
    Driver("app", "app", "corgi worker contract_app:app", prefetches=False, results=True),
    Driver("receiver", "sdk", "contract_sdk receiver", adapter=False),
    Driver("http", "http", "contract_http", adapter=False, prefetches=False, timed_leases=True),
    Driver(
        "websocket", "websocket", "contract_websocket", adapter=False, prefetches=False, timed_leases=True,
        exempt=_WEBSOCKET,
    ),
    Driver("sqs", "sqs", "contract_sqs", adapter=False, prefetches=False, timed_leases=True, quick=False, exempt=_SQS),
    Driver(
        "share", "share", "contract_share", adapter=False, prefetches=False, timed_leases=True, drops_acks=True,
        quick=False,
    ),
    Driver("prefork", "celery", f"{_CELERY} prefork", outwaits_stalls=True),
    Driver("gevent", "celery", f"{_CELERY} gevent", outwaits_stalls=True),
    Driver("django", "django", _DJANGO, prefetches=False, exempt=_NO_KEYS | _NO_EXPIRY),
    Driver("dramatiq", "dramatiq", f"dramatiq contract_dramatiq --processes 1 --threads {SLOTS}", exempt=_NO_EXPIRY),
    Driver("taskiq", "taskiq", f"{_TASKIQ} --max-async-tasks {SLOTS} --max-prefetch {SLOTS}", exempt=_NO_EXPIRY),
)  # fmt: skip
_NO_TASKS = {"full_queue": "only an adapter knows which job sends a message"}
DRIVERS = tuple(one if one.adapter else replace(one, exempt={**one.exempt, **_NO_TASKS}) for one in DRIVERS)


def drivers_named(names: str) -> list[Driver]:
    """Return the drivers that a value of CONTRACT selects. An empty one selects the quick drivers."""
    if names in ("", "all"):
        return [driver for driver in DRIVERS if driver.quick or names]
    by_name = {driver.name: driver for driver in DRIVERS}
    return [by_name[name] for name in names.split(",")]


def _with_defaults(name: str) -> Driver:
    """Return the driver of an adapter for the matrix of controls. Its application also has ``identity(sent)``."""
    driver = next(driver for driver in DRIVERS if driver.name == name)
    application = f"control_{driver.prefix}"
    command = driver.command.replace(f"contract_{driver.prefix}", application)
    return replace(driver, command=command, application=application)


CONTROL_DRIVERS = tuple(map(_with_defaults, ("prefork", "django", "dramatiq", "taskiq")))
