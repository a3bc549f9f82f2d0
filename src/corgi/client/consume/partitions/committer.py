"""Coalesced offset commits. Each unit has one in flight, which is resent unchanged until its outcome is known.

1. A commit with results is sent, and the connection breaks.
2. The client does not know whether it was stored.
3. The client sends the same commit again, naming the cursor version that it replaces.
4. A cursor that already has this commit reports success, and the results are not stored twice.

A commit in flight must therefore never change, and no other may follow it before its response. Commits that span
several Paxos groups use ``commit_transactions``.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.support.backoff import Backoff
from corgi.client.consume.failure_reports import report_commit
from corgi.client.consume.partitions.commit_transactions import CommitTransactions
from corgi.client.consume.partitions.commits import prepare
from corgi.client.consume.partitions.stored_pages import store_page
from corgi.client.consume.partitions.units import AssignedUnit, InFlightCommit, UnitState
from corgi.client.core.links import Answer
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import Commit, CommitReply

ENTRIES_MAX = 500
COMMIT_TIMEOUT_MS = 10_000
ABORT_S = 1.0
RESEND_CODES = frozenset(("outcome-unknown", "transaction-aborted", "transaction-ended", "transaction-fenced"))
logger = logging.getLogger("corgi.client")


class CommitListener(Protocol):
    """Receives the outcomes of commits."""

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None: ...

    def all_committed(self, unit: AssignedUnit) -> None:
        """There was nothing to commit."""
        ...

    def fenced(self, unit: AssignedUnit) -> None:
        """The unit belongs to another consumer."""
        ...

    def moved(self, unit: AssignedUnit) -> None:
        """The cursor has an unexpected version and must be read again."""
        ...

    def refused(self, unit: AssignedUnit, error: CorgiError) -> None:
        """The commit has failed permanently."""
        ...


class Committer:
    """Commits for one consumer. An ``interval_s`` of 0 commits at the end of each event loop iteration.

    Attributes:
        are_whole: Every commit covers all finished messages, as that of a draining unit does. It can need a page.
    """

    def __init__(
        self, shell: Shell, group: str, member: Callable[[], str], interval_s: float, listener: CommitListener
    ) -> None:
        self._shell = shell
        self._group = group
        self._member = member
        self._interval_s = interval_s
        self._listener = listener
        self._dirty: dict[AssignedUnit, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._soon = False  # a flush is due at the end of this loop iteration
        self._backoff = Backoff(0.01, 1.0, lambda: 0.5)
        self._transactions = CommitTransactions(shell)
        self._tasks: set[asyncio.Task[None]] = set()
        self.commits = 0
        self.two_phase = 0  # commits that used two phases
        self.are_whole = False
        self.closed = False

    def touch(self, unit: AssignedUnit, *, now: bool = False) -> None:
        """Schedule a commit of the unit's progress, unless the unit is gone."""
        if unit.state is UnitState.GONE:
            return
        if unit not in self._dirty:
            self._dirty[unit] = None
            self._arm(0.0 if now else self._interval_s)
        elif now:
            self._arm(0.0)

    def idle(self, unit: AssignedUnit) -> bool:
        """Return whether all of the unit's progress is committed."""
        return unit not in self._dirty and unit.in_flight is None

    def forget(self, unit: AssignedUnit) -> None:
        """Discard the pending commit of a unit that is gone."""
        self._dirty.pop(unit, None)
        unit.in_flight = None

    async def close(self) -> None:
        """Abandon the commits in flight, and briefly try to abort those that use two phases."""
        self.closed = True
        self._dirty.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=ABORT_S)

    def _arm(self, after_s: float) -> None:
        if self.closed or self._soon:
            return
        if after_s and self._timer is None:
            self._timer = self._shell.loop.call_later(after_s, self._shell.before_end, self._flush)
        elif not after_s:
            self._soon = True
            self._shell.before_end(self._flush)

    def _flush(self) -> None:
        """Send a commit for each unit that has progress and no commit in flight."""
        self._soon = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.closed:
            return
        now = self._shell.loop.time()
        batched: dict[int, list[tuple[AssignedUnit, InFlightCommit]]] = {}
        wait_s: float | None = None
        for unit in list(self._dirty):
            if unit.sending:
                continue
            if unit.retry_at > now:
                wait_s = min(unit.retry_at - now, wait_s or unit.retry_at)
                continue
            group = self._shell.core.routing.group_of(unit.topic, unit.partition)
            commit = unit.in_flight or self._prepare(unit, group)
            if commit is None:
                continue
            unit.sending = True
            if commit.page or commit.two_phase or commit.parts:
                self._send_alone(group, unit, commit)
            else:
                batched.setdefault(group, []).append((unit, commit))
        for group, commits in batched.items():
            for at in range(0, len(commits), ENTRIES_MAX):
                self._send(group, commits[at : at + ENTRIES_MAX])
        if wait_s is not None:
            self._arm(wait_s)

    def _prepare(self, unit: AssignedUnit, group: int) -> InFlightCommit | None:
        """Build the unit's next commit, if there is one, and mark it as in flight."""
        is_whole = self.are_whole or unit.state is UnitState.DRAINING
        has_pages = self._shell.core.routing.has_cursor_pages
        try:
            unit.in_flight = prepare(unit, group, is_whole=is_whole, has_pages=has_pages)
        except CorgiError as error:  # a result cannot be encoded
            del self._dirty[unit]
            self._listener.refused(unit, error)
            return None
        if not unit.finished:
            del self._dirty[unit]
        if unit.in_flight is None:
            self._listener.all_committed(unit)
        return unit.in_flight

    def _send_alone(self, group: int, unit: AssignedUnit, commit: InFlightCommit) -> None:
        if commit.page:
            self._start(self._store_page(unit, commit))
        elif commit.two_phase:
            self._start_transaction(group, unit, commit)
        else:
            self._send(group, [(unit, commit)])

    def _start_transaction(self, group: int, unit: AssignedUnit, commit: InFlightCommit) -> None:
        if not self.two_phase:
            logger.info(
                "consumer group %r: results of %s/%d are in other Paxos groups and need two phases",
                self._group, unit.topic, unit.partition,
            )  # fmt: skip
        self.two_phase += 1
        self.commits += 1
        self._start(self._run_transaction(group, unit, commit))

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = start_task(work, loop=self._shell.loop)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Report a bug in the client, in a task that is never awaited."""
        self._tasks.discard(task)
        if not task.cancelled() and isinstance(fault := task.exception(), Exception):
            self._shell.fail(fault)

    async def _store_page(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        """Store the commit's page, and then let the commit be sent."""
        try:
            await store_page(self._shell, self._group, unit, commit.page)
        except CorgiError as error:
            self._conclude(unit, commit, error)
            return
        unit.sending = False
        if unit.in_flight is commit:
            unit.in_flight = commit._replace(page=b"")
            self.touch(unit, now=True)

    async def _run_transaction(self, group: int, unit: AssignedUnit, commit: InFlightCommit) -> None:
        outcome = await self._transactions.store(self._group, self._member(), group, commit)
        if outcome is None:
            report_commit(self._shell, self._group, self._member(), group, commit.entry)
        self._conclude(unit, commit, outcome)

    def _send(self, group: int, commits: list[tuple[AssignedUnit, InFlightCommit]]) -> None:
        entries = tuple([commit.entry for _, commit in commits])
        parts = commits[0][1].parts if len(commits) == 1 else ()
        results = tuple([(part.topic, part.partition, len(part.batch)) for part in parts])
        payload = tuple([part.batch for part in parts])
        message = Commit(self._group, self._member(), COMMIT_TIMEOUT_MS, entries, results)
        self.commits += 1
        self._shell.core.ask(
            message,
            lambda _, answer, __: self._answered(commits, answer),
            group=group,
            timeout_s=2 * COMMIT_TIMEOUT_MS / 1000,
            payload=payload,
            patient=True,
        )

    def _answered(self, commits: list[tuple[AssignedUnit, InFlightCommit]], answer: Answer) -> None:
        for index, (unit, commit) in enumerate(commits):
            error: CorgiError | None
            if isinstance(answer, CommitReply) and index < len(answer.entries):
                number = answer.entries[index] or next((number for number, _, _ in answer.results if number), 0)
                error = error_from_number(number, answer.message) if number else None
            else:
                error = answer if isinstance(answer, CorgiError) else CorgiError("malformed-frame")
            self._conclude(unit, commit, error)

    def _conclude(self, unit: AssignedUnit, commit: InFlightCommit, error: CorgiError | None) -> None:
        unit.sending = False
        if unit.in_flight is not commit or unit.state is UnitState.GONE:
            return
        if error is None:
            unit.in_flight = None
            unit.version += 1
            unit.committed = (commit.entry.offset, commit.entry.ranges)
            self._backoff.reset()
            self._listener.stored(unit, commit)
            if unit in self._dirty:
                self._arm(0.0 if unit.finished or unit.handed or unit.state is UnitState.DRAINING else self._interval_s)
        elif error.retryable or error.code in RESEND_CODES:
            pause_s = self._backoff.next()
            unit.retry_at = self._shell.loop.time() + pause_s
            self._dirty[unit] = None
            self._arm(pause_s)
        elif error.code in ("consumer-fenced", "unknown-topic", "unknown-partition"):
            self._listener.fenced(unit)
        elif error.code == "checkpoint-moved":
            self._listener.moved(unit)
        else:
            self._listener.refused(unit, error)
