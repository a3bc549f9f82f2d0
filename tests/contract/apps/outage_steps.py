"""What the applications of the outage matrix share: their settings, the journal, and the wait for the outage."""

import asyncio
import fcntl
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from contract_terms import LONG_S
from outage_terms import REPEAT_S, REQUEST_S, Cell

from corgi.client.core import requests
from corgi.contrib.jobs import delays

URL = os.environ["CONTRACT_URL"]
FOLDER = Path(os.environ["OUTAGE_FOLDER"])
BACKEND = os.environ["OUTAGE_BACKEND"]
PREFIX = os.environ["OUTAGE_PREFIX"]
SLOTS = int(os.environ["OUTAGE_SLOTS"])
IS_SHRUNK = os.environ["OUTAGE_ROLE"] != "start"  # that process only sends the tasks, before the outage
TIMEOUTS = dict.fromkeys(("connect_timeout", "request_timeout", "publish_timeout"), REQUEST_S if IS_SHRUNK else LONG_S)
SESSION_S = LONG_S  # the worker contract has the outages that end a session
_THREADS = ThreadPoolExecutor(SLOTS)

if IS_SHRUNK:
    requests.REPEAT_S = delays.REPEAT_S = REPEAT_S


def log(event: str, cell: Cell, **details: Any) -> None:
    with (FOLDER / "journal").open("a") as journal:
        journal.write(json.dumps([event, cell.name, {"at_s": time.monotonic(), **details}]) + "\n")


def is_first_run(cell: Cell) -> bool:
    """Return False for the retry of a cell's task."""
    marker = FOLDER / f"{cell.name}.ran"
    is_first = not marker.exists()
    marker.touch()
    return is_first


def meet_outage(cell: Cell) -> None:
    """Return when the cell's call should begin."""
    log("ready", cell)
    await_signal(cell.outage, cell.wait)
    log("began", cell)


async def meet_outage_async(cell: Cell) -> None:
    await asyncio.get_running_loop().run_in_executor(_THREADS, meet_outage, cell)


def await_signal(outage: str, signal: str) -> None:
    """Block until the suite unlocks a file. So many processes must not poll."""
    with (FOLDER / f"{outage}.{signal}").open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)
