"""The background work on the objects of one Paxos group, for as long as this node leads it (ADR 48).

Only the leader writes a group's objects, so that they have one writer. When it takes office, it gets a
``Custody``, which checks that the group's part of the store belongs to this copy of the log. Uploads, deletions,
verification and moves run as jobs of that custody, so they all end with the term.

A store is slow and may fail for a long time. So no command of the log waits for it: the steward starts each kind of
work when it is due, records a failure for the status, and tries again later.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from corgi.base.ids import Slot
from corgi.broker.objects.audit import Audit
from corgi.broker.objects.cleanup import Cleanup
from corgi.broker.objects.custody import Custody
from corgi.broker.objects.evidence import cluster_prefix, has_evidence
from corgi.broker.objects.fail_over import Comparison, FailOver
from corgi.broker.objects.move import Move
from corgi.broker.paxos_groups.object_cache import Trouble
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.paxos_groups.values import Values
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import failure_of

FIRST_SWEEP_S = 5.0  # after a node has become the leader
SWEEP_S = 3_600.0
SWEEP_RETRY_S = 60.0
RECHECK_S = 5.0  # of objects that could not be read, in case no reader tries them again
MOVE_RETRY_S = 2.0


class Steward:
    """Each kind of work runs once at a time.

    Attributes:
        move: The move in progress.
        move_problem: Why the latest attempt at a move has failed, or "".
        audits: The verifications that operators have requested, by ticket.
    """

    def __init__(
        self, host: ServiceHost, stores: ObjectStores, values: Values, custody: Custody, cleanup: Cleanup
    ) -> None:
        self.custody = custody
        self.cleanup = cleanup
        self.move: Move | None = None
        self.move_problem = ""
        self.audits: dict[int, Audit] = {}
        self.sweep_at = host.clock.now() + FIRST_SWEEP_S
        self.sweeping = False
        self._host = host
        self._stores = stores
        self._values = values
        self._running: set[str] = set()
        self._fail_overs = 0  # that are running
        self._move_at = self._recheck_at = 0.0

    @property
    def must_move(self) -> bool:
        ownership = self.custody.ownership
        is_informed = self._host.meta.nodes.view.version >= ownership.moved_in
        return self._stores.target != ownership.location and is_informed

    @property
    def _is_switching(self) -> bool:
        """Whether uploads wait for the target of a move.

        A group without objects always waits, because it may be newer than the move:
        1. A move ends, and the operator verifies that all objects are in the target.
        2. A Paxos group is added. It starts in the cluster's first location, and uploads an object there.
        3. The operator deletes that location.
        """
        if not self.custody.machine.objects.last and self._stores.target != self.custody.ownership.location:
            return True
        return self._fail_overs > 0 or (self.move is not None and self.move.closing)

    def troubles(self) -> dict[Slot, Trouble]:
        """Return the objects that failed when they were last read or verified."""
        group = self.custody.group.id
        return {slot: trouble for (one, slot), trouble in self._values.objects.troubles.items() if one == group}

    def may_upload(self) -> bool:
        """Return whether an upload may begin now. If not, work towards that."""
        if self._is_switching or not cluster_prefix(self._host.options):
            return False
        if not self.custody.may_upload:
            self._run("uploads", self.custody.prepare_uploads)
        return self.custody.may_upload

    async def upload(self, name: str, content: bytes) -> None:
        """Store an object, from a job of the custody. Raises CorgiError."""
        failure = await failure_of(self.custody.upload(name, content))
        self.custody.ended(failure)
        if failure is not None:
            raise failure

    def advance(self, now: float) -> None:
        custody = self.custody
        if self.cleanup.queued:
            self._run("deletions", self._delete_all)
        elif now >= custody.check_at and not self._running and (custody.problem or has_evidence(custody.machine)):
            self._run("check", custody.check)
        if now >= self._recheck_at and self._values.objects.troubles:
            self._recheck_at = inf
            custody.jobs.spawn(self._recheck)

    async def _recheck(self) -> None:
        try:
            await Audit(self.custody, self._values.objects).recheck()
        finally:
            self._recheck_at = self._host.clock.now() + RECHECK_S

    def start_move(self, now: float) -> None:
        if self.move is None and self.must_move and now >= self._move_at:
            self.move = Move(self._host, self._stores, self.custody, self._values.withheld)
            self.custody.jobs.spawn(partial(self._run_move, self.move))

    async def _run_move(self, move: Move) -> None:
        failure = await failure_of(move.run())
        self.move = None
        self._move_at = self._host.clock.now() + MOVE_RETRY_S
        if failure is None:
            self.move_problem = ""
            self.custody.ended(None)
            self._host.note("objects-moved", self.custody.group.id, self.custody.location)
        else:
            self.move_problem = failure.message

    async def fail_over(self, target: str) -> Comparison:
        """Switch to a replica of the store, from a job of the custody. Raises CorgiError."""
        self._fail_overs += 1
        try:
            return await FailOver(self._host, self._stores, self.custody, target).run()
        finally:
            self._fail_overs -= 1

    def start_sweep(self, now: float) -> None:
        has_uploaded = self.custody.machine.objects.last or self.custody.ownership.has_record
        if has_uploaded and now >= max(self.sweep_at, self.custody.retry_at):
            self.sweeping = True
            self.custody.jobs.spawn(self._run_sweep)

    async def _run_sweep(self) -> None:
        failure = await failure_of(self._sweep())
        self.sweeping = False
        if failure is None:
            self.sweep_at = self._host.clock.now() + SWEEP_S
        else:
            self.sweep_at = self._host.clock.now() + SWEEP_RETRY_S
            self.custody.ended(failure)

    async def _sweep(self) -> None:
        present = await Audit(self.custody, self._values.objects).run()
        await self.cleanup.sweep(present)

    def _run(self, kind: str, job: Callable[[], Awaitable[object]]) -> None:
        if kind not in self._running and self._host.clock.now() >= self.custody.retry_at:
            self._running.add(kind)
            running = self.custody.jobs.start(partial(self._record_result, job))
            running.when_done(lambda _: self._running.remove(kind))

    async def _record_result(self, job: Callable[[], Awaitable[object]]) -> None:
        self.custody.ended(await failure_of(job()))

    async def _delete_all(self) -> None:
        await self.cleanup.delete()
        left = len(self.cleanup.queued) + 1
        while 0 < len(self.cleanup.queued) < left:
            left = len(self.cleanup.queued)
            await self.cleanup.delete()
