"""The one task of the contract suite, which every framework wraps. It logs each start and finish in a journal.

A task's name ends with its behaviour:

- ``…-held`` waits until a file of its name exists.
- ``…-blocking`` does the same, but never yields to its event loop or to other greenlets.
- ``…-poison`` kills its process.
- Any other task returns at once.

A task with ``flaky`` in its name raises at the end of its first run. One with ``parent`` sends a ``child`` to its
own queue, with the application's function in ``SENDERS``.
"""

import asyncio
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from contract_terms import HOUR_S, POLL_S, SLOTS

URL = os.environ["CONTRACT_URL"]
QUEUE = os.environ.get("CONTRACT_QUEUE", "")  # only workers have the others
FOLDER = Path(os.environ.get("CONTRACT_FOLDER", ""))
WORKER = os.environ.get("CONTRACT_WORKER")
SENDERS: list[Callable[[str, str], Any]] = []


class FlakyError(Exception):
    """The task should be retried after ``backoff_s``."""


def backoff_s(name: str) -> int:
    return 0 if name.endswith("held") else HOUR_S


def perform(name: str) -> str:
    _begin(name)
    while _waits(name, "held"):
        time.sleep(POLL_S)
    if "parent" in name:
        SENDERS[0](QUEUE, name.replace("parent-held", "child"))
    return _finish(name)


async def perform_async(name: str) -> str:
    _begin(name)
    while _waits(name, "held"):  # noqa: ASYNC110 - it waits for a file
        await asyncio.sleep(POLL_S)
    if "parent" in name:
        await SENDERS[0](QUEUE, name.replace("parent-held", "child"))
    return _finish(name)


def note_ending(name: str, error: object) -> None:
    """Log that a framework's hook for failures has seen a task that was ended."""
    if type(error).__name__ in ("TaskEndedError", "TaskRevokedError"):
        _log("ended", name)


def use_database(backend: type, method: str, *, reconnects: bool = False) -> None:
    """Have a result backend's method use the thread's connection, which dies once the file ``restarted`` exists.

    As with Django's, the connection stays dead. With ``reconnects`` it fails only once, like that of a pool.
    """
    original = getattr(backend, method)
    connection = threading.local()

    def call(*arguments: object, **options: object) -> object:
        has_restarted = (FOLDER / "restarted").exists()
        if vars(connection).setdefault("after_restart", has_restarted) < has_restarted:
            connection.after_restart = reconnects
            raise ConnectionError("the database has restarted")
        return original(*arguments, **options)

    setattr(backend, method, call)


def work_in_threads(work: Callable[[threading.Event], None]) -> None:
    """Run one thread for each slot. ``work`` returns after SIGTERM has set its event."""
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    threads = [threading.Thread(target=work, args=(stop,)) for _ in range(SLOTS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def _begin(name: str) -> None:
    _log("start", name)
    if name.endswith("poison"):
        _block(float(os.environ["CONTRACT_CRASH_AFTER_S"]))
        os.kill(os.getpid(), signal.SIGKILL)
    while _waits(name, "blocking"):
        _block(POLL_S)


def _finish(name: str) -> str:
    failed = FOLDER / f"{name}.failed"
    if "flaky" in name and not failed.exists():
        failed.touch()
        raise FlakyError(name)
    _log("finish", name)
    return name


def _waits(name: str, behaviour: str) -> bool:
    return name.endswith(behaviour) and not (FOLDER / name).exists()


def _block(seconds: float) -> None:
    monkey = sys.modules.get("gevent.monkey")
    (select.select if monkey is None else monkey.get_original("select", "select"))([], [], [], seconds)


def _log(event: str, name: str) -> None:
    with (FOLDER / "journal").open("a") as journal:
        journal.write(f"{event} {name} {WORKER}\n")
