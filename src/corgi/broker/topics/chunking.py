"""The service that merges small batches into chunks, in the Paxos groups that this node leads (ADR 44).

Once per ``compaction_interval_s`` it checks the groups that have changed. It then copies the due runs, oldest first, so
that old segments become free one after the other. A run that fails is planned again at the next check.

It copies at ``chunking_bytes_per_s``, and faster while the number of waiting batches grows. So a backlog from an
earlier release is converted gently, but no sustained load outruns it. Each step of a pass is charged too, because many
tiny batches are few bytes but much work. That also spreads the steps, so that a publish meets at most one at a time.
Every chunk crosses the links again, so a chunk that was slow to replicate is followed by a long pause.

Invariant: one pass runs at a time, with one read or command outstanding, and with at most PASS_CHUNKS chunks in memory.
"""

from collections.abc import Callable, Generator, Iterator
from typing import NamedTuple, override

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, Ballot, GroupId, Slot
from corgi.broker.service.changes import revision_of
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.steps import STEP, STEPS_PER_TURN
from corgi.broker.service.waits import submit
from corgi.broker.topics.chunk_pass import Copy, Provenances, copy_runs
from corgi.broker.topics.chunk_plan import Progress, Run, next_run
from corgi.broker.topics.copying import ReadMany, run_copying
from corgi.core.state.partitions.chunking import encode_chunked
from corgi.core.state.partitions.index import PartitionLog

PASS_CHUNKS = 8  # the runs of one pass are as large as this many chunks
PASS_ENTRIES = 16_384
GROWTH_ENTRIES = 5_000  # each time that the backlog has grown by this much, it adds the basic rate
SUBMIT_TIMEOUT_S = 10.0
STEPS_PER_CHUNK = 16  # this many steps are charged like the bytes of one chunk
PROMPT_S = 0.2  # a chunk that takes longer to replicate shows a slow link or disk
COSTLY_BYTES = 64 * 1024  # unless it is smaller than this
PAUSE_FACTOR = 19  # times its lateness, so that chunks take about a twentieth of that link or disk
BURST_S = 0.002  # how much unused byte budget is saved up

CHUNKING = "chunking"  # the name of a partition's scope


class _Term:
    """This node's state for one Paxos group while it leads that group with one ballot.

    Attributes:
        slot: The last applied slot at the last check.
        stale: A run may become due without a further command.
        backlog: The entries that may still become part of a chunk.
        allowed: The lowest backlog so far.
    """

    __slots__ = ("allowed", "backlog", "ballot", "discarded", "group", "progress", "slot", "stale")

    def __init__(self, group: PaxosGroup) -> None:
        self.group = group
        self.ballot: Ballot = group.replica.ballot
        self.progress: dict[PartitionLog, Progress] = {}
        self.slot = Slot(0)
        self.stale = True
        self.discarded = False
        self.backlog = 0
        self.allowed: int | None = None

    @property
    def current(self) -> bool:
        return self.group.replica.leading and self.group.replica.ballot == self.ballot and not self.discarded

    def refusal(self) -> CorgiError | None:
        return None if self.current else CorgiError("not-leader")


class _Due(NamedTuple):
    """``position`` is where the run begins in this node's log."""

    position: int
    term: _Term
    log: PartitionLog
    run: Run


class Chunking(Service):
    """``is_rewritten`` returns whether compaction is at work on a partition, and ``has_space`` whether copies fit."""

    def __init__(
        self,
        host: ServiceHost,
        read_many: ReadMany,
        provenances: Provenances,
        is_rewritten: Callable[[PartitionLog], bool],
        has_space: Callable[[PaxosGroup], bool],
    ) -> None:
        self._host = host
        self._read_many = read_many
        self._provenances = provenances
        self._is_rewritten = is_rewritten
        self._has_space = has_space
        self._terms: dict[GroupId, _Term] = {}
        self._watch = host.changes.watch()
        self._due: dict[PartitionLog, _Due] = {}
        self._copies: list[Copy] = []  # of the running pass
        self._copying: _Term | None = None  # the term of the running pass
        self._turn: Future[None] | None = None  # its next step, unless it waits for a read or a command
        self._was_slow = False  # a chunk of the running pass was slow to replicate, which ends the pass
        self._checking = False
        self._check_at = 0.0
        self._budget_from = 0.0  # when the bytes copied so far are paid for

    @property
    def busy(self) -> bool:
        """Whether a command of this service may be in flight or about to be proposed."""
        return bool(self._copies or self._due or self._checking)

    def is_copying(self, log: PartitionLog) -> bool:
        return any(copy.log is log for copy in self._copies)

    @override
    def next_deadline(self) -> float | None:
        has_work = self._turn is not None or (self._due and not self._copies)
        return max(self._budget_from, self._host.clock.now()) if has_work else None

    @override
    def advance(self, now: float) -> None:
        if now >= self._check_at and not self._checking:
            self._check_at = now + self._host.options.compaction_interval_s
            stale = self._stale_terms()
            if stale:
                self._checking = True
                self._host.steps.run(self._check(stale, now))
        if self._due and not self._copies and now >= self._budget_from:
            self._start_pass()
        for _ in range(STEPS_PER_TURN):
            if self._turn is None or now < self._budget_from:
                break
            self._spend(self._host.options.chunking_bytes // STEPS_PER_CHUNK)
            self._grant_turn()

    @override
    def discard(self) -> None:
        for term in filter(None, [*self._terms.values(), self._copying]):
            term.discarded = True
        self._terms = {}
        self._watch.reset()
        self._due.clear()
        self._copies = []
        self._grant_turn()
        self._checking = False

    @override
    def gauges(self) -> dict[str, float]:
        return {"chunk_backlog": sum([term.backlog for term in self._terms.values()])}

    # -- planning -----------------------------------------------------------------------------------------------------

    def _stale_terms(self) -> list[_Term]:
        """Begin and end terms, and return those that need a check."""
        if self._host.options.chunking_bytes <= 0:
            self._terms = {}
            self._watch.reset()
            return []
        groups = {number: term.group for number, term in self._terms.items() if term.stale or term.backlog}
        groups.update({group.id: group for group in self._watch.take()})
        stale = []
        for number, group in sorted(groups.items()):
            if group.replica.leading and not group.is_gated:
                term = self._terms[number] = self._term_of(group)
                if term.stale or term.slot != group.machine.applied:
                    stale.append(term)
            else:
                self._terms.pop(number, None)
        return stale

    def _term_of(self, group: PaxosGroup) -> _Term:
        term = self._terms.get(group.id)
        return term if term is not None and term.group is group and term.current else _Term(group)

    def _check(self, terms: list[_Term], now: float) -> Iterator[None]:
        for term in terms:
            term.stale = False
            term.slot = term.group.machine.applied
            logs = [log for log in term.group.machine.partitions.values() if log.topic >= FIRST_USER_TOPIC]
            known = term.progress
            term.progress = dict(known)
            backlog = 0
            for count, log in enumerate(logs, 1):
                progress = term.progress.get(log)
                if progress is not None and progress.final[0] == revision_of(log):
                    backlog += progress.final[1]
                else:
                    backlog += yield from self._check_partition(term, log, now)
                if not count % (STEP // 4):
                    yield
            for log in known.keys() - logs:
                del term.progress[log]
            term.backlog = backlog
            term.allowed = backlog if term.allowed is None else min(term.allowed, backlog)
        self._checking = False

    def _check_partition(self, term: _Term, log: PartitionLog, now: float) -> Generator[None, None, int]:
        """Plan a partition's next run. Return its backlog."""
        progress = term.progress.get(log)
        if progress is None:
            progress = term.progress[log] = Progress(log, now)
        else:
            progress.check(log, now, self._host.options.chunking_after_s)
        while self._plan(term, log):
            yield
        pending = progress.pending(log)
        if log in self._due or not progress.is_final(log, self._host.options):
            term.stale = True
        elif term.current and not (self.is_copying(log) or self._host.scopes.is_set_aside(CHUNKING, log)):
            progress.final = (revision_of(log), pending)
        return pending

    def _plan(self, term: _Term, log: PartitionLog) -> bool:
        """Note the partition's next due run. Return whether the search for one is unfinished."""
        progress = term.progress.get(log)
        if progress is None or self.is_copying(log) or not term.current:
            return False
        self._due.pop(log, None)
        if self._host.scopes.is_set_aside(CHUNKING, log):
            term.stale = True  # so that it is planned after the backoff, even without a further command
            return False
        try:
            run = next_run(log, progress, self._host.options)
        except Exception as error:  # noqa: BLE001 - passed to the scope
            self._host.scopes.work_failed(CHUNKING, log, error)
            term.stale = True
            return False
        if isinstance(run, Run):
            position = term.group.slots.position(log.entry(log.find(run.first)).slot)
            self._due[log] = _Due(position, term, log, run)
        return run is True

    # -- passes -------------------------------------------------------------------------------------------------------

    def _start_pass(self) -> None:
        """Copy the oldest due run, and with it the next ones of its Paxos group."""
        waiting = sorted(self._due.values(), key=lambda due: due.position)
        term = waiting[0].term
        may_write = term.current and self._has_space(term.group) and not term.group.machine.backups.paused
        size = entries = 0
        for _, _, log, _ in [due for due in waiting if due.term is term]:
            if size >= PASS_CHUNKS * self._host.options.chunking_bytes or entries >= PASS_ENTRIES:
                break
            del self._due[log]
            term.stale = True
            progress = term.progress.get(log) if may_write and not self._is_rewritten(log) else None
            run = False if progress is None else next_run(log, progress, self._host.options)
            if isinstance(run, Run):  # planned again, because the index may have changed
                self._copies.append(Copy(log, run))
                size += run.size
                entries += run.entries
        if self._copies:
            self._copying = term
            self._host.driver.spawn(self._run_pass(term, self._copies))

    async def _run_pass(self, term: _Term, copies: list[Copy]) -> None:
        """Copy the runs, and propose one chunk after the other. ``copies`` keeps those that are left."""
        try:
            with self._host.driver.only_while(term.refusal):
                await self._copy(term, copies)
                self._was_slow = False
                while copies and not self._was_slow:
                    is_written = bool(copies[0].chunk) and await self._propose(term, copies[0])
                    copy = copies.pop(0)
                    if is_written and copy.log in term.progress:
                        self._written(term, copy)
                    else:
                        self._give_up(term, copy)
        finally:
            while copies:
                self._give_up(term, copies.pop())
            if self._copying is term:
                self._copying = None

    async def _copy(self, term: _Term, copies: list[Copy]) -> None:
        steps = copy_runs(term.group, copies, self._provenances)
        try:
            await run_copying(steps, term.group.id, self._read_many, self._next_turn)
        except Exception as error:  # noqa: BLE001 - the next leader would copy the same batches, and stop too
            self._host.scopes.work_failed(CHUNKING, copies[0].log, error)
            for copy in copies:
                copy.unreadable_end = copy.run.end

    def _next_turn(self) -> Future[None]:
        self._turn = Future()
        return self._turn

    def _grant_turn(self) -> None:
        turn = self._turn
        self._turn = None
        if turn is not None:
            turn.finish()

    async def _propose(self, term: _Term, copy: Copy) -> bool:
        body = encode_chunked(copy.log.topic, copy.log.partition, copy.version, copy.chunk)
        self._spend(len(body))
        kind = CommandKind.CHUNKED
        began_at = self._host.clock.now()
        outcome = await submit(self._host, term.group.id, kind, body, timeout_s=SUBMIT_TIMEOUT_S, fence=term.ballot)
        late_s = self._host.clock.now() - began_at - PROMPT_S
        if late_s > 0 and len(body) >= COSTLY_BYTES:
            self._spend(int(late_s * PAUSE_FACTOR * self._host.options.chunking_bytes_per_s))
            self._was_slow = True
        return not outcome.error

    def _written(self, term: _Term, copy: Copy) -> None:
        self._host.count("chunks_written")
        self._host.count("chunk_bytes", len(copy.chunk))
        progress = term.progress[copy.log]
        if copy.run.closed:
            progress.position = copy.run.end
        if progress.version == copy.version:
            progress.version += 1
        self._plan(term, copy.log)

    def _give_up(self, term: _Term, copy: Copy) -> None:
        """Count a run that failed. Unreadable batches are passed over, until the partition is checked again."""
        self._host.count("chunks_given_up")
        progress = term.progress.get(copy.log)
        if progress is not None and copy.unreadable_end is not None:
            progress.position = copy.unreadable_end
            progress.version = -1

    def _spend(self, size: int) -> None:
        growth = sum([term.backlog - (term.allowed or 0) for term in self._terms.values()])
        bytes_per_s = self._host.options.chunking_bytes_per_s * (1 + growth / GROWTH_ENTRIES)
        self._budget_from = max(self._budget_from, self._host.clock.now() - BURST_S) + size / bytes_per_s
