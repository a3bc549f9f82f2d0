"""The service that frees disk space in topics with ``cleanup=settled``, for the Paxos groups that this node leads.

Once per ``compaction_interval_s`` it moves log starts over settled prefixes, which needs no reads. Independently, it
runs a pass (``reclaim_pass``) over each partition for what is settled above a stuck message. A pass that fails is
abandoned: what it has applied holds, and the next round continues from there.

Invariant: one pass runs at a time, with one read or command outstanding. It reads from the disk and copies at most
``compaction_bytes_per_s``.
"""

from collections import deque
from collections.abc import Generator
from functools import partial
from typing import override

from corgi.base.cluster.command import Buffer, CommandKind
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import CHECKPOINTS, Ballot, GroupId, Offset, Slot, TopicId
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.kept_jobs import KEEP_MS, KeptJobs
from corgi.broker.service.service import Service
from corgi.broker.service.shared_operations import SharedOperations
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.steps import STEP
from corgi.broker.service.waits import failure_of, in_turns, submit
from corgi.broker.topics.reclaim_pass import Progress, Propose, Read, ReclaimPass, first_cancelled
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.commands import PARTITIONS_PER_COMMAND, encode_log_start
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.reclaim import settled_start
from corgi.core.state.queues.settled_sets import is_standby

SUBMIT_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 60.0  # a damaged value has to be fetched from a peer
BURST_S = 0.25  # how much unused byte budget is saved up
CLEANUP = "cleanup pass"  # the name of a partition's scope

_LogStart = tuple[TopicId, int, Offset]  # topic, partition and offset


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

    def refusal(self, log: PartitionLog | None = None) -> CorgiError | None:
        """Return an error once the term has ended, or ``log`` is closed."""
        if self.current and (log is None or log.open):
            return None
        return CorgiError("not-leader")


class Reclaiming(Service):
    """Schedules trims and passes, and performs their reads and proposals."""

    def __init__(self, host: ServiceHost, sleeps: Sleeps, read: ReadValue, kept: KeptJobs) -> None:
        self._kept = kept
        self._host = host
        self._sleeps = sleeps
        self._read = read
        self._terms: dict[GroupId, _Term] = {}
        self._round_at = 0.0
        self._waiting: deque[tuple[_Term, PartitionLog]] = deque()
        self._passes: SharedOperations[None, None] = SharedOperations(host.driver)
        self._running: PartitionLog | None = None
        self._budget_from = 0.0  # when the bytes read and copied so far are paid for

    @property
    def busy(self) -> bool:
        """Whether a command of this service may be in flight or about to be proposed."""
        return any(term.queued or term.trimming for term in self._terms.values())

    def is_at_work(self, log: PartitionLog) -> bool:
        return self._running is log

    @override
    def applied(self, group: PaxosGroup) -> None:
        if not group.replica.leading:
            return
        term = self._terms.get(group.id)
        has_progress = term is not None and bool(term.progress)  # a round removes that of deleted partitions
        if not (group.machine.settled.by_partition or has_progress):
            return
        if term is not None and term.current:
            if not term.stale:
                term.stale = True
                self.wake()
        elif not group.is_gated:
            self._terms[group.id] = _Term(group)
            self.wake()

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        self._terms.pop(group.id, None)
        self.applied(group)

    @override
    def discard(self) -> None:
        self._terms.clear()
        self._waiting.clear()

    @override
    def next_deadline(self) -> float | None:
        if any(term.stale for term in self._terms.values()):
            return max(self._round_at, self._host.clock.now())
        return None

    @override
    def advance(self, now: float) -> None:
        if now >= self._round_at and self._terms:
            self._round_at = now + self._host.options.compaction_interval_s
            self._terms = {number: term for number, term in self._terms.items() if term.current}
            for term in list(self._terms.values()):
                if term.stale and not term.trimming:
                    self._host.driver.spawn(self._round(term))

    # -- rounds -------------------------------------------------------------------------------------------------------

    async def _round(self, term: _Term) -> None:
        """Move the log starts of one Paxos group, and queue its passes unless those of an earlier round are left."""
        term.stale = False
        term.trimming = True
        try:
            with self._host.driver.only_while(term.refusal):
                logs, starts = await in_turns(self._host, self._survey(term))
                trimming = self._host.driver.start(self._trim(term, starts))
                self._queue_passes(term, logs)
                await trimming
        finally:
            term.trimming = False

    def _survey(self, term: _Term) -> Generator[None, None, tuple[list[PartitionLog], list[_LogStart]]]:
        """Return the partitions that need a pass, and the log starts that can move."""
        machine = term.group.machine
        logs: list[PartitionLog] = []
        starts: list[_LogStart] = []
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
        return logs, starts

    def _queue_passes(self, term: _Term, logs: list[PartitionLog]) -> None:
        if term.queued:
            term.stale = True
            return
        if logs:
            logs.append(term.group.machine.partitions[CHECKPOINTS, int(term.group.id)])
        term.progress = {log: term.progress.get(log) or Progress() for log in logs}
        term.queued = len(logs)
        self._waiting.extend((term, log) for log in logs)
        _ = self._passes.join(None, self._run_passes)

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
        """Return the first offset that ``min_compaction_lag_ms`` or a mirror still protects, or the end.

        A standby keeps every message that its primary could still reopen.
        """
        if log.mirror is not None and is_standby(log, term.group.level):
            return Offset(min(log.mirror.jobs.reclaimed, log.end))
        now_ms = self._host.timekeeper.confirmed_ms()
        timeline = term.group.machine.timeline
        young = log.end
        if lag_ms := log.settings.min_compaction_lag_ms:
            young = _base_offset(log, log.find_since(now_ms - lag_ms + 1, now_ms, timeline))
        needed = self._kept.first_needed(term.group.id, log)
        if needed < young:  # by the time of storage, because a delayed message has an old timestamp
            recent = _base_offset(log, log.find_slot(timeline.since(now_ms - KEEP_MS)))
            young = min(young, Offset(max(needed, recent)))
        return young

    async def _trim(self, term: _Term, starts: list[_LogStart]) -> None:
        """Propose the new log starts, one command after the other."""
        with self._host.driver.only_while(term.refusal):
            for first in range(0, len(starts), PARTITIONS_PER_COMMAND):
                body = encode_log_start(starts[first : first + PARTITIONS_PER_COMMAND])
                outcome = await self._submit(term, CommandKind.TRIM_SETTLED, body, frees_space=True)
                term.stale |= bool(outcome.error)

    def _submit(self, term: _Term, kind: CommandKind, body: Buffer, *, frees_space: bool) -> Future[Outcome]:
        self._host.count("reclaim_commands")
        group = term.group.id
        return submit(
            self._host, group, kind, body, timeout_s=SUBMIT_TIMEOUT_S, frees_space=frees_space, fence=term.ballot
        )

    # -- passes -------------------------------------------------------------------------------------------------------

    async def _run_passes(self) -> None:
        while self._waiting:
            term, log = self._waiting.popleft()
            self._running = log
            try:
                await failure_of(self._run_pass(term, log))
            finally:
                self._running = None
                term.queued -= 1
                if not term.queued:
                    term.disk_full = False

    async def _run_pass(self, term: _Term, log: PartitionLog) -> None:
        with self._host.driver.only_while(partial(term.refusal, log)):
            await self._host.steps.next_step()
            young = self._first_young(term, log)
            now_ms = self._host.elapsed_ms(term.group.id)
            plan = ReclaimPass(term.group, log, term.progress[log], young, elapsed_ms=now_ms, drop_only=term.disk_full)
            failure = await failure_of(self._serve(term, log, plan))
            term.stale |= plan.unfinished or failure is not None
        if failure is None:
            return
        self._host.count("reclaim_passes_abandoned")
        if failure.code == "disk-full" and not term.disk_full:  # dropping whole batches is still possible
            term.disk_full = True
            term.queued += 1
            self._waiting.appendleft((term, log))

    async def _serve(self, term: _Term, log: PartitionLog, plan: ReclaimPass) -> None:
        """Perform the reads and commands that a pass asks for. Raises CorgiError if one of them fails."""
        requests = plan.run()
        value: Buffer | None = None
        cost = 0
        while True:
            if value is None and (overdrawn_s := self._budget_from - self._host.clock.now()) > 0:
                await self._sleeps.sleep(overdrawn_s)
            try:
                request = requests.send(value)
            except StopIteration:
                return
            except Exception as error:  # noqa: BLE001 - the next leader would plan the same pass, and stop too
                self._host.scopes.work_failed(CLEANUP, log, error)
                plan.unfinished = True
                return
            value = None
            if isinstance(request, Propose):
                await self._propose(term, request)
                await self._host.steps.next_step()
            elif isinstance(request, Read):
                value = await self._read_value(term.group, request.slot)
                cost += 1
            else:
                cost += request
            for _ in range(cost // STEP):
                await self._host.steps.next_step()
            cost %= STEP

    async def _read_value(self, group: PaxosGroup, slot: Slot) -> Buffer | None:
        """Return a value, or None if it cannot be read. Raises "timeout"."""
        arrival: Future[Buffer | CorgiError] = Future()
        value = self._read(group.id, slot, arrival.resolve)
        if value is None:
            self._spend(group.slots.length(slot))
            value = await self._sleeps.within(arrival, READ_TIMEOUT_S)
            await self._host.steps.next_step()
        return None if isinstance(value, CorgiError) else value

    async def _propose(self, term: _Term, request: Propose) -> None:
        self._spend(request.copied_bytes)
        self._host.count("reclaim_copied_bytes", request.copied_bytes)
        outcome = await self._submit(term, CommandKind.RECLAIM, request.body, frees_space=not request.copied_bytes)
        if outcome.error:
            raise error_from_number(outcome.error, outcome.detail)

    def _spend(self, size: int) -> None:
        earliest = self._host.clock.now() - BURST_S
        self._budget_from = max(self._budget_from, earliest) + size / self._host.options.compaction_bytes_per_s


def _base_offset(log: PartitionLog, index: int) -> Offset:
    return log.entry(index).base_offset if index < log.count else log.end
