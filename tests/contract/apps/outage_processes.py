"""Forks the processes of the outage matrix, so that the frameworks are imported only once.

Each line of its input is a JSON array of environment variables, a role and the names of cells. An application has:

- ``WORKER``: the arguments of ``python -m`` that start its worker.
- ``start(cell)``: sends the cell's task, and returns a handle for ``has_result``.
- ``send(text, queue, delay_s)``: sends a task that does nothing, and raises ``ERRORS`` in an outage.
- ``READS``: its other calls by name, each with the errors that it raises in an outage.
"""

import gc
import importlib
import json
import os
import runpy
import signal
import sys
import time
import traceback
from contextlib import suppress
from types import ModuleType

from contract_terms import POLL_S
from outage_terms import Cell

PRELOADED = (
    "celery.apps.worker celery.bin.celery celery.concurrency.prefork celery.worker.consumer corgi.contrib.celery "
    "corgi.contrib.dramatiq corgi.contrib.taskiq django.core.management django.db.models dramatiq.cli"
)


def work(application: ModuleType, _: list[Cell]) -> None:
    sys.argv = application.WORKER.split()
    runpy.run_module(sys.argv[0], run_name="__main__")


def start(application: ModuleType, cells: list[Cell]) -> None:
    """Send the cells' tasks, and report their results after the outage."""
    import outage_steps

    handles = [application.start(cell) for cell in cells]
    outage_steps.await_signal(cells[0].outage, "over")
    for cell, handle in zip(cells, handles, strict=True):
        if cell.kind == "result":
            while not _has_result(application, handle):
                time.sleep(POLL_S)
            outage_steps.log("result", cell)


def call(application: ModuleType, cells: list[Cell]) -> None:
    """Make one call outside a task, as a web server does. The process then stays, since a send may continue."""
    import outage_steps

    (cell,) = cells
    while cell.earlier_queue is not None:
        with suppress(application.ERRORS):
            application.send("earlier", cell.earlier_queue, 0)
            break
    send = (lambda: application.send(cell.name, cell.queue, cell.delay_s)), [application.ERRORS]
    function, kinds = application.READS.get(cell.kind, send)
    outage_steps.meet_outage(cell)
    try:
        function()
    except Exception as error:  # noqa: BLE001 - the suite judges it
        in_doubt = getattr(error, "in_doubt", getattr(error.__cause__, "in_doubt", None))
        is_documented = all(isinstance(error, kind) for kind in kinds)
        outage_steps.log("ended", cell, error=traceback.format_exc(), is_documented=is_documented, in_doubt=in_doubt)
    else:
        outage_steps.log("ended", cell, error="")
    outage_steps.await_signal(cell.outage, "checked")


def _has_result(application: ModuleType, handle: object) -> bool:
    try:
        return application.has_result(handle)
    except Exception:  # noqa: BLE001 - its client may not have reconnected yet
        traceback.print_exc()
        return False


def _run_child(environment: dict[str, str], role: str, names: list[str]) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.environ.update(environment, OUTAGE_ROLE=role)
    with open(os.path.join(os.environ["OUTAGE_FOLDER"], f"{environment['OUTAGE_PREFIX']}.log"), "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    application = importlib.import_module(environment["OUTAGE_APPLICATION"])
    {"work": work, "start": start, "call": call}[role](application, [Cell.named(name) for name in names])


if __name__ == "__main__":
    for module in PRELOADED.split():
        importlib.import_module(module)
    gc.freeze()  # Celery collects garbage before each fork, and that would copy all of this memory
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while line := sys.stdin.buffer.raw.readline():  # unbuffered, so that a child inherits no input
        if not os.fork():
            _run_child(*json.loads(line))
            os._exit(0)
