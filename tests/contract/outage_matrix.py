"""The outage tables of the frameworks' guides as a matrix. All cells of an outage meet it at once.

Nothing depends on the machine's speed: an outage ends only after each call that should fail has failed, and the calls
that should succeed have no limit.
"""

import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import product
from typing import Any

from apps.outage_terms import LONG_S, NAME, PATIENCE_FACTOR, PUBLISH_S, Cell
from contract_fleet import LOG_LINES, STEP_S, Fleet, pause

import corgi
from waiting import eventually, eventually_sync

OUTAGES = ("crash", "stall", "minority")
BACKENDS = ("corgi", "other", "none")
SENDS = ("plain", "delayed")
RETRIES = ("retry", "delayed-retry")
IN_TASKS = {
    "celery": (*SENDS, *RETRIES, "chain", "chord"),
    "dramatiq": (*SENDS, *RETRIES, "chain"),
    "taskiq": (*SENDS, *RETRIES),
    "django": SENDS,
}
READS = {
    "celery": ("state", "get", "forget"),
    "dramatiq": ("state", "get", "join"),
    "taskiq": ("state",),
    "django": ("state",),
}
SIGNALS = ("long", "exhausted", "short", "over", "checked")
QUEUE_TOPIC = re.compile(r"\w+-(corgi|other|none)\.[^.]+")  # not its dead letters
SHORT_S = 0.3  # how long the calls with a short wait meet the outage

Events = dict[str, dict[str, Any]]  # the details of each event of a cell


def cells_of(outage: str, frameworks: Collection[str], *, in_full: bool) -> list[Cell]:
    """Return an outage's cells. Unless ``in_full``, each of Celery's sends gets one backend, which varies by outage."""
    cells = []
    for framework in frameworks:
        for number, variants in enumerate(_sends_in_tasks(outage, framework), OUTAGES.index(outage)):
            cells += variants if in_full or framework != "celery" else [variants[number % len(variants)]]
        cell = Cell(outage, framework, "corgi", "caller", "", "", "long")
        for sender in ("fresh", "used"):
            cells.append(cell._replace(place="task", kind="result", sender=sender))
            cells += [cell._replace(kind=kind, sender=sender) for kind in (*SENDS, *READS[framework])]
            cells += [cell._replace(kind=kind, sender=sender, wait="short") for kind in SENDS]
    return cells


def _sends_in_tasks(outage: str, framework: str) -> Iterator[list[Cell]]:
    """Yield each send with the backends that allow it. Only Celery runs tasks in fresh processes, and gives up."""
    senders = ("fresh", "elsewhere", "used") if framework == "celery" else ("elsewhere", "used")
    waits = ("short", "long", "exhausted") if framework == "celery" else ("short", "long")
    for wait, sender, kind in product(waits, senders, IN_TASKS[framework]):
        backends = ["corgi"] if framework == "django" else list(BACKENDS)
        if kind == "chord":
            backends.remove("none")
        if wait == "exhausted":  # Corgi's backend would first wait for the end of the outage
            backends.remove("corgi")
        yield [Cell(outage, framework, backend, "task", kind, sender, wait) for backend in backends]


class Matrix:
    """The workers of every framework and backend, and the callers of the current outage."""

    def __init__(self, fleet: Fleet, forks: subprocess.Popen[bytes], cells: Sequence[Cell], stack: ExitStack) -> None:
        self._fleet = fleet
        self._folder = fleet.folder
        self._forks = forks
        self._cells = cells
        self._slots: Counter[str] = Counter()
        for outage in OUTAGES:
            self._slots |= Counter(_prefix(cell) for cell in cells if (cell.outage, cell.place) == (outage, "task"))
        (self._folder / "journal").touch()
        self._locks = {}
        for outage, name in product(OUTAGES, SIGNALS):
            self._locks[outage, name] = stack.enter_context((self._folder / f"{outage}.{name}").open("w"))
            fcntl.flock(self._locks[outage, name], fcntl.LOCK_EX)
        for cell in {_prefix(cell): cell for cell in cells}.values():
            self._fork("work", [cell])

    @classmethod
    @contextmanager
    def running(cls, fleet: Fleet, cells: Sequence[Cell]) -> Iterator[Matrix]:
        command = [sys.executable, "-m", "outage_processes"]
        environment = fleet.environment | {"OUTAGE_FOLDER": str(fleet.folder)}
        with ExitStack() as stack:
            forks = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, start_new_session=True)
            stack.enter_context(forks)
            stack.callback(os.killpg, forks.pid, signal.SIGKILL)
            yield cls(fleet, forks, cells, stack)

    def play(self, outage: str) -> list[str]:
        """Take the cells through their outage, and return a report for each that is not true."""
        cells = [cell for cell in self._cells if cell.outage == outage]
        self._begin(cells)
        with getattr(self, f"_{outage}")():
            self._signal(outage, "long", "exhausted")
            self._until("began", [cell for cell in cells if cell.wait != "short"])
            outlasted_at = time.monotonic() + LONG_S
            self._until("ended", [cell for cell in cells if _must_fail(cell)])
            pause(outlasted_at - time.monotonic())
            self._signal(outage, "short")
            self._until("began", cells)
            pause(SHORT_S)
        self._signal(outage, "over")
        self._until("ended", cells)
        self._until("result", [cell for cell in cells if cell.kind == "result"])
        stored = self._fleet.ask(_stored_names)
        self._signal(outage, "checked")
        events = self._events()
        faults = {cell: _fault(cell, events[cell.name], stored[cell.name]) for cell in cells}
        return [f"{cell.name}: {fault}" for cell, fault in faults.items() if fault]

    # Outages

    @contextmanager
    def _crash(self) -> Iterator[None]:
        self._fleet.kill_nodes()
        yield
        self._fleet.start_nodes()

    @contextmanager
    def _stall(self) -> Iterator[None]:
        self._fleet.signal_nodes(signal.SIGSTOP)
        try:
            yield
        finally:
            self._fleet.signal_nodes(signal.SIGCONT)

    @contextmanager
    def _minority(self) -> Iterator[None]:
        leader = self._fleet.leader()
        self._fleet.cluster.kill(*[node.node for node in self._fleet.cluster.nodes if node.node != leader])
        yield
        self._fleet.start_nodes()

    # Steps

    def _begin(self, cells: Sequence[Cell]) -> None:
        tasks = defaultdict(list)
        for cell in cells:
            if cell.place == "task":
                tasks[_prefix(cell)].append(cell)
            else:
                self._fork("call", [cell])
        for some in tasks.values():
            self._fork("start", some)
        self._until("ready", cells)

    def _fork(self, role: str, cells: Sequence[Cell]) -> None:
        environment = {
            "OUTAGE_APPLICATION": f"outage_{cells[0].framework}",
            "OUTAGE_BACKEND": cells[0].backend,
            "OUTAGE_PREFIX": _prefix(cells[0]),
            "OUTAGE_SLOTS": str(self._slots[_prefix(cells[0])]),
        }
        self._forks.stdin.write(json.dumps([environment, role, [cell.name for cell in cells]]).encode() + b"\n")
        self._forks.stdin.flush()

    def _signal(self, outage: str, *signals: str) -> None:
        for name in signals:
            fcntl.flock(self._locks[outage, name], fcntl.LOCK_UN)

    def _until(self, event: str, cells: Sequence[Cell]) -> None:
        def missing() -> list[Cell]:
            events = self._events()
            return [cell for cell in cells if event not in events[cell.name]]

        eventually_sync(lambda: not missing(), self._explanation(event, missing), timeout_s=STEP_S)

    def _explanation(self, event: str, missing: Callable[[], list[Cell]]) -> Callable[[], str]:
        def explain() -> str:
            lines = [f"no event {event!r} of {cell.name}" for cell in missing()]
            for prefix in {_prefix(cell) for cell in missing()}:
                log = self._folder / f"{prefix}.log"
                lines += [f"--- {log}", *log.read_text(errors="replace").splitlines()[-LOG_LINES:]]
            return "\n".join(lines)

        return explain

    def _events(self) -> dict[str, Events]:
        events: dict[str, Events] = defaultdict(dict)
        for line in (self._folder / "journal").read_text().split("\n")[:-1]:
            event, name, details = json.loads(line)
            events[name].setdefault(event, details)
        return events


def _prefix(cell: Cell) -> str:
    return f"{cell.framework}-{cell.backend}"


def _must_fail(cell: Cell) -> bool:
    return cell.wait == "exhausted" or (cell.place, cell.wait) == ("caller", "long")


def _fault(cell: Cell, events: Events, stored: int) -> str:
    """Return how a cell contradicts its guide, or "". ``stored`` counts the messages with its name."""
    error = events["ended"]["error"]
    if cell.place == "caller":
        return _callers_fault(cell, events["ended"], stored)
    sent = stored - 1  # without its own task
    if cell.wait == "exhausted":
        waited_s = events["ended"]["at_s"] - events["began"]["at_s"]
        if waited_s < PATIENCE_FACTOR * PUBLISH_S:
            return f"it gave up after {waited_s / PUBLISH_S:.1f} times its timeout: {error}"
        return f"it has stored {sent} tasks" if sent > 1 else ""
    if error:
        return f"it has failed: {error}"
    return "" if sent == (cell.kind != "result") else f"it has stored {sent} tasks"


def _callers_fault(cell: Cell, ending: dict[str, Any], stored: int) -> str:
    if not ending["error"]:
        if _must_fail(cell):
            return "it has succeeded without a cluster"
        return "" if stored == 1 else f"it has succeeded, and stored {stored} tasks"
    if not ending["is_documented"] or (cell.kind in SENDS and ending["in_doubt"] is None):
        return f"it has raised another error: {ending['error']}"
    stores_nothing = (cell.framework, cell.sender, cell.wait) == ("celery", "fresh", "long")
    allowed = int(bool(ending["in_doubt"]) and not stores_nothing)
    return f"it has stored {stored} tasks after: {ending['error']}" if stored > allowed else ""


async def _stored_names(mq: corgi.Corgi) -> Counter[str]:
    """Count the messages in all queues by the cell that they name, once no delayed one is left."""
    await eventually(lambda: _has_no_timers(mq))
    names: Counter[str] = Counter()
    for topic in await mq.topics.list():
        if QUEUE_TOPIC.fullmatch(topic.name):
            async for message in mq.replay(topic.name):
                names.update({name.decode() for name in NAME.findall(message.value or b"")})
    return names


async def _has_no_timers(mq: corgi.Corgi) -> bool:
    return not (await mq.timers.list(limit=1)).total
