"""The service that frees disk space in topics with ``cleanup=settled``, for the Paxos groups that this node leads.

Once per ``compaction_interval_s`` it moves log starts over settled prefixes, which needs no reads. Independently, it
runs a pass (``reclaim_pass``) over each partition for what is settled above a stuck message. A pass that fails is
abandoned: what it has applied holds, and the next round continues from there.

Invariant: one pass runs at a time, with one read or command outstanding. It reads from the disk and copies at most
``compaction_bytes_per_s``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator
from functools import partial
from typing import NamedTuple

from corgi.base import errors, levels
from corgi.base.command import Buffer, CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, Ballot, GroupId, Offset, Slot, TopicId
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.steps import STEP
from corgi.broker.topics.reclaim_pass import Progress, Propose, Read, ReclaimPass, Requests, first_cancelled
from corgi.delivery.ports import ReadValue
from corgi.state.commands import PARTITIONS_PER_COMMAND, encode_log_start
from corgi.state.index import PartitionLog
from corgi.state.outcomes import Outcome
from corgi.state.reclaim import settled_start
from corgi.state.settled import is_standby

SUBMIT_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 60.0  # a damaged value has to be fetched from a peer
BURST_S = 0.25  # how much unused byte budget is saved up
CLEANUP = "cleanup pass"  # the name of a partition's scope


class _Term:
    """This node's state for one Paxos group while it leads that group with one ballot."""

    __slots__ = ("ballot", "disk_full", "group", "progress", "queued", "stale", "trimming")

    def __init__(self, group: PaxosGroup) -> None:
        self.group = group
        self.ballot: Ballot = group.replica.ballot
        self.progress: dict[PartitionLog, Progress] = {}
        self.stale = True  # there may be work that no round has seen
        self.trimming = False  # the log starts are being examined or moved
        self.queued = 0  # passes that are waiting or running
        self.disk_full = False

    @property
    def current(self) -> bool:
        return self.group.replica.leading and self.group.replica.ballot == self.ballot


class _Running(NamedTuple):
    term: _Term
    log: PartitionLog
    plan: ReclaimPass
    requests: Requests


class Reclaiming(Service):
    """Schedules trims and passes, and performs their reads and proposals."""

    def __init__(self, host: ServiceHost, read: ReadValue) -> None:
        self._host = host
        self._read = read
        self._terms: dict[GroupId, _Term] = {}
        self._round_at = 0.0
        self._waiting: deque[tuple[_Term, PartitionLog]] = deque()
        self._running: _Running | None = None
        self._budget_from = 0.0  # when the bytes read and copied so far are paid for
        self._resume_at: float | None = None  # the pass waits for its budget
        self._abandon_at: float | None = None  # the pass waits for a value

    @property
    def busy(self) -> bool:
        """Whether a command of this service may be in flight or about to be proposed."""
        return any(term.queued or term.trimming for term in self._terms.values())

    def is_at_work(self, log: PartitionLog) -> bool:
        return self._running is not None and self._running.log is log

    def applied(self, group: PaxosGroup) -> None:
        if not group.machine.settled.by_partition or not group.replica.leading:
            return
        term = self._terms.get(group.id)
        if term is not None and term.current:
            if not term.stale:
                term.stale = True
                self.wake()
        elif group.level >= levels.SETTLED_CLEANUP:
            self._terms[group.id] = _Term(group)
            self.wake()

    def leader_changed(self, group: PaxosGroup) -> None:
        self._terms.pop(group.id, None)
        self.applied(group)

    def discard(self) -> None:
        self._terms.clear()
        self._waiting.clear()
        self._running = self._resume_at = self._abandon_at = None

    def next_deadline(self) -> float | None:
        if not self._terms and self._running is None:
            return None
        times = [at for at in (self._resume_at, self._abandon_at) if at is not None]
        if any(term.stale for term in self._terms.values()):
            times.append(max(self._round_at, self._host.clock.now()))
        return min(times, default=None)

    def advance(self, now: float) -> None:
        if self._running is not None:
            if self._abandon_at is not None and now >= self._abandon_at:
                self._abandon(self._running)
            elif self._resume_at is not None and now >= self._resume_at:
                self._resume(self._running, None)
        if now >= self._round_at and self._terms:
            self._round_at = now + self._host.options.compaction_interval_s
            self._terms = {number: term for number, term in self._terms.items() if term.current}
            for term in list(self._terms.values()):
                if term.stale and not term.trimming:
                    term.stale, term.trimming = False, True
                    self._host.steps.run(self._round(term))

    # -- rounds -------------------------------------------------------------------------------------------------------

    def _round(self, term: _Term) -> Iterator[None]:
        """Move the log starts of one Paxos group, and queue its passes unless those of an earlier round are left."""
        machine = term.group.machine
        logs: list[PartitionLog] = []
        starts: list[tuple[TopicId, int, Offset]] = []
        for count, key in enumerate(list(machine.settled.by_partition), 1):
            log = machine.partitions.get(key)
            if log is not None and log.count and log.settings.settling_groups:
                start = yield from self._log_start(term, log)
                if start is None:
                    term.stale = True
                else:
                    logs.append(log)
                    if start > log.start:
                        starts.append((*key, start))
            if not count % STEP:
                yield
        self._trim(term, starts)
        if term.queued:
            term.stale = True
        elif term.current:
            if logs:
                logs.append(machine.partitions[CHECKPOINTS, int(term.group.id)])
            term.progress = {log: term.progress.get(log) or Progress() for log in logs}
            term.queued = len(logs)
            self._waiting.extend((term, log) for log in logs)
            if self._running is None and self._next_pass():
                yield from self._drive(None)

    def _log_start(self, term: _Term, log: PartitionLog) -> Generator[None, None, Offset | None]:
        """Return where the partition's log may start, or None if its cleanup is set aside."""
        if self._host.scopes.is_set_aside(CLEANUP, log):
            return None
        try:
            young = self._first_young(term, log)
            term.stale |= young < log.end  # it ages without any command being applied
            wanted = min(young, settled_start(term.group.machine, log))
            if wanted <= log.start:
                return wanted
            start = yield from first_cancelled(term.group, log, wanted, self._host.elapsed_ms(term.group.id), None)
        except Exception as error:  # noqa: BLE001 - passed to the scope
            self._host.scopes.work_failed(CLEANUP, log, error)
            return None
        term.stale |= start < wanted
        return start

    def _first_young(self, term: _Term, log: PartitionLog) -> Offset:
        """Return the first offset that ``min_compaction_lag_ms`` still protects, or the end.

        A standby keeps every message that its primary could still reopen.
        """
        if log.mirror is not None and is_standby(log, term.group.level):
            return Offset(min(log.mirror.jobs.reclaimed, log.end))
        lag_ms = log.settings.min_compaction_lag_ms
        if not lag_ms:
            return log.end
        now_ms = self._host.timekeeper.confirmed_ms()
        first = log.find_since(now_ms - lag_ms + 1, now_ms, term.group.machine.timeline)
        return log.entry(first).base_offset if first < log.count else log.end

    def _trim(self, term: _Term, starts: list[tuple[TopicId, int, Offset]]) -> None:
        """Propose the new log starts, one command after the other."""
        if not starts or not term.current:
            term.trimming = False
            return

        def applied(outcome: Outcome) -> None:
            term.stale |= bool(outcome.error)
            self._trim(term, starts[PARTITIONS_PER_COMMAND:])

        body = encode_log_start(starts[:PARTITIONS_PER_COMMAND])
        self._host.count("reclaim_commands")
        self._host.submit(
            term.group.id,
            CommandKind.TRIM_SETTLED,
            body,
            applied,
            timeout_s=SUBMIT_TIMEOUT_S,
            frees_space=True,
            fence=term.ballot,
        )

    # -- passes -------------------------------------------------------------------------------------------------------

    def _next_pass(self) -> bool:
        """End the running pass, if any, and create the next one. Return whether there is one."""
        ended, self._running = self._running, None
        self._resume_at = self._abandon_at = None
        if ended is not None:
            ended.term.queued -= 1
            ended.term.stale |= ended.plan.unfinished
            if not ended.term.queued:
                ended.term.disk_full = False
        if self._waiting:
            term, log = self._waiting.popleft()
            young, now_ms = self._first_young(term, log), self._host.elapsed_ms(term.group.id)
            plan = ReclaimPass(term.group, log, term.progress[log], young, elapsed_ms=now_ms, drop_only=term.disk_full)
            self._running = _Running(term, log, plan, plan.run())
        return self._running is not None

    def _resume(self, running: _Running, result: Buffer | None) -> None:
        if running is self._running:
            self._resume_at = self._abandon_at = None
            self._host.steps.run(self._drive(result))

    def _abandon(self, running: _Running) -> None:
        if running is self._running:
            self._host.count("reclaim_passes_abandoned")
            running.term.stale = True
            if self._next_pass():
                self._host.steps.run(self._drive(None))

    def _drive(self, result: Buffer | None) -> Iterator[None]:
        """Run passes until one has to wait, or none is left. ``result`` answers the previous request."""
        work = 0
        while (running := self._running) is not None:
            if result is None and self._budget_from > self._host.clock.now():
                self._resume_at = self._budget_from
                return
            try:
                request = running.requests.send(result) if running.term.current and running.log.open else None
            except StopIteration:
                request = None
            except Exception as error:  # noqa: BLE001 - the next leader would plan the same pass, and stop too
                self._host.scopes.work_failed(CLEANUP, running.log, error)
                running.plan.unfinished, request = True, None
            result = None
            if request is None:
                if not self._next_pass():
                    return
                work += 1
            elif isinstance(request, Propose):
                self._propose(running, request)
                return
            elif isinstance(request, Read):
                value = self._read_value(running, request.slot)
                if value is None:
                    return
                result = None if isinstance(value, CorgiError) else value
                work += 1
            else:
                work += request
            for _ in range(work // STEP):
                yield
            work %= STEP

    def _read_value(self, running: _Running, slot: Slot) -> Buffer | CorgiError | None:
        """Return a result that is available at once. Otherwise return None, and resume the pass when the read ends."""

        def arrived(value: bytes | CorgiError) -> None:
            self._resume(running, None if isinstance(value, CorgiError) else value)

        group = running.term.group
        value = self._read(group.id, slot, arrived)
        if value is None:
            self._spend(group.slots.length(slot))
            self._abandon_at = self._host.clock.now() + READ_TIMEOUT_S
        return value

    def _propose(self, running: _Running, request: Propose) -> None:
        self._spend(request.copied_bytes)
        self._host.count("reclaim_commands")
        self._host.count("reclaim_copied_bytes", request.copied_bytes)
        self._host.submit(
            running.term.group.id,
            CommandKind.RECLAIM,
            request.body,
            partial(self._proposed, running),
            timeout_s=SUBMIT_TIMEOUT_S,
            frees_space=not request.copied_bytes,
            fence=running.term.ballot,
        )

    def _proposed(self, running: _Running, outcome: Outcome) -> None:
        if not outcome.error:
            self._resume(running, None)
            return
        term = running.term
        if outcome.error == errors.DISK_FULL and not term.disk_full:  # dropping whole batches is still possible
            term.disk_full = True
            term.queued += 1
            self._waiting.appendleft((term, running.log))
        self._abandon(running)

    def _spend(self, size: int) -> None:
        earliest = self._host.clock.now() - BURST_S
        self._budget_from = max(self._budget_from, earliest) + size / self._host.options.compaction_bytes_per_s
