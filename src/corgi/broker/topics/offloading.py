"""The service that moves old batches to object storage, in the Paxos groups that this node leads (ADR 47).

    copy the due batches ─▶ upload the object ─▶ commit it ─▶ every replica frees its copy of the batches

It uploads at ``offload_bytes_per_s``, and faster while the due bytes grow, so no sustained load outruns it.

Invariants: a Paxos group has one upload at a time. An object is committed only after the group's steward has proved
that it is in the cluster's own store (ADR 48).
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import override

from corgi.base.batches.chunks import directory_of
from corgi.base.batches.object_blocks import BLOCKS_PER_OBJECT, encode_table
from corgi.base.batches.objects import FIRST_OWNED_SERIAL, SERIAL_RANGE, encode_object, name_of, object_slot
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import MIB
from corgi.broker.objects.service import ObjectStorage
from corgi.broker.objects.steward import Steward
from corgi.broker.paxos_groups.values import Values
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.steps import STEP
from corgi.broker.service.waits import failure_of, in_turns, submit
from corgi.broker.topics.chunk_pass import Copy, Provenances, copy_runs
from corgi.broker.topics.copying import run_copying
from corgi.broker.topics.offload_plan import Due, due_batches, patience_s
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.offloading import OUTDATED, Offloaded, encode_offloaded, may_use_objects

CHECK_S = 1.0
UPLOADS_MAX = 2  # of one node at a time
RETRY_S = 2.0
COMMIT_S = 10.0
GROWTH_BYTES = 32 * MIB  # each time that the due bytes have grown by this much, they add the basic rate
UPLOAD = "upload"  # the name of a partition's scope


class _Backlog:
    """The due batches of one partition. ``since`` is when they began to wait, and ``retry_at`` follows a failure."""

    __slots__ = ("due", "group", "retry_at", "since")

    def __init__(self, group: PaxosGroup, due: Due, now: float) -> None:
        self.group = group
        self.due = due
        self.since = now
        self.retry_at = 0.0


class _Upload:
    """One object on its way."""

    __slots__ = ("copy", "group", "location", "prefix", "slot", "steward")

    def __init__(self, steward: Steward, copy: Copy, slot: Slot) -> None:
        self.steward = steward
        self.group = steward.custody.group
        self.prefix = steward.custody.prefix
        self.location = steward.custody.ownership.location
        self.copy = copy
        self.slot = slot

    @property
    def name(self) -> str:
        return name_of(self.prefix, self.group.id, self.slot)

    def refusal(self) -> CorgiError | None:
        return None if self.copy.log.open else CorgiError("partition-not-open")


class Offloading(Service):
    """``is_chunked`` returns whether batches of a partition are being merged, which a commit would interrupt."""

    def __init__(
        self,
        host: ServiceHost,
        sleeps: Sleeps,
        storage: ObjectStorage,
        values: Values,
        provenances: Provenances,
        is_chunked: Callable[[PartitionLog], bool],
    ) -> None:
        self._host = host
        self._sleeps = sleeps
        self._storage = storage
        self._values = values
        self._provenances = provenances
        self._is_chunked = is_chunked
        self._backlogs: dict[PartitionLog, _Backlog] = {}
        self._watch = host.changes.watch()
        self._uploads: dict[GroupId, _Upload] = {}
        self._serial = 0  # of the latest upload
        self._check_at = 0.0
        self._checking = False
        self._budget_from = 0.0  # when the bytes uploaded so far are paid for
        self._lowest_backlog: int | None = None
        self._local_bytes = 0  # of the led partitions that use object storage
        self._remote_bytes = 0

    @override
    def next_deadline(self) -> float | None:
        """The checks run with the patrols."""
        if self._backlogs and self._budget_from > self._host.clock.now():
            return self._budget_from
        return None

    @override
    def advance(self, now: float) -> None:
        if now >= self._check_at and not self._checking:
            self._check_at = now + CHECK_S
            self._checking = True
            self._host.steps.run(self._check(now))
        if self._backlogs or self._uploads:
            self._continue(now)

    @override
    def discard(self) -> None:
        self._backlogs.clear()
        self._uploads.clear()
        self._checking = False

    @override
    def gauges(self) -> dict[str, float]:
        now = self._host.clock.now()
        overdue = [now - self._start_at(log, one) for log, one in self._backlogs.items()]
        return {
            "tiered_local_bytes": self._local_bytes,
            "tiered_remote_bytes": self._remote_bytes,
            "upload_lag_bytes": self._backlog_bytes,
            "upload_lag_seconds": round(max([0.0, *overdue]), 1),
        }

    # -- planning -----------------------------------------------------------------------------------------------------

    @property
    def _backlog_bytes(self) -> int:
        return sum([backlog.due.size for backlog in self._backlogs.values()])

    def _leads(self, group: PaxosGroup) -> bool:
        """Return whether this node leads, and has applied the first command of its term."""
        is_active = group.replica.leading and not group.is_gated
        return is_active and group.machine.leader_ballot == group.replica.ballot

    def _check(self, now: float) -> Iterator[None]:
        options = self._host.options
        tiered = self._watch.select(lambda group: may_use_objects(group.machine))
        led = [group for group in tiered if not options.is_memory(group.id) and self._leads(group)]
        seen: set[PartitionLog] = set()
        local = remote = 0
        for group in led:
            for number, log in enumerate(_tiered_logs(group), 1):
                local += log.local_bytes
                remote += log.remote_bytes
                try:
                    if not self._host.scopes.is_set_aside(UPLOAD, log):
                        self._plan(group, log, now)
                    seen.add(log)
                except Exception as error:  # noqa: BLE001 - passed to the scope
                    self._host.scopes.work_failed(UPLOAD, log, error)
                if not number % (STEP // 8):
                    yield
        self._backlogs = {log: backlog for log, backlog in self._backlogs.items() if log in seen}
        self._local_bytes = local
        self._remote_bytes = remote
        self._checking = False
        size = self._backlog_bytes
        self._lowest_backlog = min(size, self._lowest_backlog or size) if size else None

    def _plan(self, group: PaxosGroup, log: PartitionLog, now: float) -> None:
        """An upload deletes no message, so it need not wait like retention until a step of the date is confirmed."""
        now_ms = self._host.timekeeper.date_ms() or self._host.timekeeper.confirmed_ms()
        size = self._host.options.object_bytes
        due = due_batches(log, now_ms, group.machine.timeline, size) if log.open and log.settings.offloads else None
        if due is None:
            self._backlogs.pop(log, None)
        elif log in self._backlogs:
            backlog = self._backlogs[log]
            if due.run.closed and not backlog.due.run.closed:
                backlog.since = min(now, backlog.since + patience_s(log))
            backlog.due = due
        else:
            self._backlogs[log] = _Backlog(group, due, now)

    @staticmethod
    def _start_at(log: PartitionLog, backlog: _Backlog) -> float:
        return backlog.since if backlog.due.run.closed else backlog.since + patience_s(log)

    # -- uploads ------------------------------------------------------------------------------------------------------

    def _continue(self, now: float) -> None:
        self._uploads = {group: upload for group, upload in self._uploads.items() if upload.steward.custody.current}
        if len(self._uploads) >= UPLOADS_MAX or now < self._budget_from:
            return
        for log, backlog in self._backlogs.items():
            if self._is_due(log, backlog, now):
                steward = self._storage.steward_of(backlog.group)
                if steward is not None and steward.may_upload():
                    self._start(steward, log, backlog, now)
                    return

    def _is_due(self, log: PartitionLog, backlog: _Backlog, now: float) -> bool:
        if backlog.group.machine.backups.paused:  # after a restore; the backlog is still reported
            return False
        is_time = now >= max(self._start_at(log, backlog), backlog.retry_at)
        is_time = is_time and not self._host.scopes.is_set_aside(UPLOAD, log)
        return is_time and backlog.group.id not in self._uploads and self._leads(backlog.group)

    def _next_slot(self, steward: Steward) -> Slot:
        """The serial numbers start at random, and show whether the store has an ownership record."""
        self._serial = self._serial + 1 if self._serial else 1 + self._host.random.getrandbits(32) % (SERIAL_RANGE // 2)
        first = FIRST_OWNED_SERIAL if steward.custody.ownership.has_record else 0
        return object_slot(steward.custody.machine.epoch, first + self._serial)

    def _start(self, steward: Steward, log: PartitionLog, backlog: _Backlog, now: float) -> None:
        group = backlog.group
        options = self._host.options
        self._plan(group, log, now)  # the index may have changed
        if log not in self._backlogs or not self._is_due(log, backlog, now):
            return
        self._backlogs[log] = self._backlogs.pop(log)  # partitions take turns
        growth = max(self._backlog_bytes - (self._lowest_backlog or 0), 0)
        self._budget_from = now + backlog.due.run.size / (options.offload_bytes_per_s * (1 + growth / GROWTH_BYTES))
        upload = self._uploads[group.id] = _Upload(steward, Copy(log, backlog.due.run), self._next_slot(steward))
        steward.custody.jobs.spawn(partial(self._offload, upload))

    async def _offload(self, upload: _Upload) -> None:
        """Upload an object and commit it. As a job of the steward's custody, this ends with the term."""
        failure = await failure_of(self._upload_and_commit(upload))
        self._end(upload, failed=failure is not None)

    async def _upload_and_commit(self, upload: _Upload) -> None:
        with self._host.driver.only_while(upload.refusal):
            content, command = await self._encode(upload)
        try:
            await upload.steward.upload(upload.name, content)
            self._host.count("object_uploads")
            self._host.count("object_uploaded_bytes", len(content))
            del content  # the commit may take long
            await self._await_chunking(upload)
        except CorgiError:
            upload.steward.cleanup.discard(upload.name)
            raise
        outcome = await submit(
            self._host,
            upload.group.id,
            CommandKind.OFFLOADED,
            encode_offloaded(command),
            timeout_s=COMMIT_S,
            frees_space=True,
            fence=upload.steward.custody.ballot,
        )
        if (outcome.error, outcome.detail) == OUTDATED:
            upload.steward.cleanup.discard(upload.name)
        if outcome.error:  # after any other error it may still be applied, so only a sweep can delete it
            raise error_from_number(outcome.error, outcome.detail)

    async def _encode(self, upload: _Upload) -> tuple[bytes, Offloaded]:
        """Copy the batches, and return the object and the command that commits it."""
        copy = upload.copy
        group = upload.group
        log = copy.log
        steps = copy_runs(group, [copy], self._provenances)
        try:
            await run_copying(steps, group.id, self._values.read_many, self._host.steps.next_step)
        except Exception as error:  # noqa: BLE001 - the next leader would copy the same batches, and stop too
            self._host.scopes.work_failed(UPLOAD, log, error)
        directory = directory_of(copy.chunk) if copy.chunk else None
        if directory is None:
            raise CorgiError("unsettled", "the batches could not be copied")
        await self._host.steps.next_step()
        block_bytes = self._host.options.object_bytes // BLOCKS_PER_OBJECT
        table = await in_turns(self._host, encode_table(group.id, upload.slot, copy.chunk, directory, block_bytes))
        origin = Slot(max(1, *directory.slots))
        times = directory.times[0], directory.times[-1]
        batches = log.topic, log.partition, copy.run.first, copy.run.end, copy.run.size
        command = Offloaded(*batches, origin, *times, upload.slot, upload.prefix, len(table), upload.location)
        content = encode_object(group.id, upload.slot, log.topic, log.partition, copy.chunk, table)
        copy.chunk = b""
        return content, command

    async def _await_chunking(self, upload: _Upload) -> None:
        """Wait until no batches of the partition are being merged. Raises CorgiError if the partition is closed."""
        while (refusal := upload.refusal()) is None and self._is_chunked(upload.copy.log):
            await self._sleeps.sleep(CHECK_S / 50)
        if refusal is not None:
            raise refusal

    def _end(self, upload: _Upload, *, failed: bool) -> None:
        if self._uploads.get(upload.group.id) is not upload:  # the service was discarded
            return
        del self._uploads[upload.group.id]
        log = upload.copy.log
        now = self._host.clock.now()
        if failed:
            self._host.count("object_uploads_given_up")
        if (backlog := self._backlogs.get(log)) is not None:
            if failed:
                backlog.retry_at = now + RETRY_S
            else:
                self._plan(upload.group, log, now)
                backlog.since = backlog.since if backlog.due.run.closed else now
        self._continue(now)


def _tiered_logs(group: PaxosGroup) -> list[PartitionLog]:
    """Return the partitions that have objects, or whose topic asks for them."""
    machine = group.machine
    found: list[PartitionLog] = []
    for topic, partitions in machine.open_partitions.items() if may_use_objects(machine) else ():
        logs = [machine.partitions[topic, partition] for partition in partitions]
        found += logs if topic in machine.tiered_topics else [log for log in logs if log.remote_bytes]
    return found
