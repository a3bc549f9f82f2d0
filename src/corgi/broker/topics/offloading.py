"""The service that moves old batches to object storage, in the Paxos groups that this node leads (ADR 47).

    copy the due batches ─▶ upload the object ─▶ commit it ─▶ every replica frees its copy of the batches

It uploads at ``offload_bytes_per_s``, and faster while the due bytes grow, so no sustained load outruns it.

Invariants: a Paxos group has one upload at a time. Nothing is uploaded until every replica has shown that it uses the
same store, because a folder that is not shared would hold the only copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count

from corgi.base import levels
from corgi.base.chunks import directory_of
from corgi.base.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import MIB
from corgi.base.objects import ObjectStore, encode_object, marker_of, name_of, nodes_folder, object_slot
from corgi.broker.groups.values import Values
from corgi.broker.service.faults import report_rebuild
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.steps import STEP
from corgi.broker.topics import chunking
from corgi.broker.topics.chunk_pass import Copy, Provenances, Steps, copy_runs
from corgi.broker.topics.object_cleanup import ObjectCleanup
from corgi.broker.topics.offload_plan import Due, due_batches, patience_s
from corgi.state.index import PartitionLog
from corgi.state.offloading import OUTDATED, Offloaded, encode_offloaded
from corgi.state.outcomes import Outcome
from corgi.state.settings import offloads

CHECK_S = 1.0
UPLOADS_MAX = 2  # of one node at a time
RETRY_S = 2.0
COMMIT_S = 10.0
GROWTH_BYTES = 32 * MIB  # each time that the due bytes have grown by this much, they add the basic rate
NO_STORE = "this node has no object_store setting"


class _Backlog:
    """The due batches of one partition. ``since`` is when they began to wait, and ``retry_at`` follows a failure."""

    __slots__ = ("due", "group", "retry_at", "since")

    def __init__(self, group: PaxosGroup, due: Due, now: float) -> None:
        self.group = group
        self.due = due
        self.since = now
        self.retry_at = 0.0


class _Upload:
    """One object on its way. ``resume`` continues it at ``resume_at``, after a failure or a wait."""

    __slots__ = ("ballot", "copy", "group", "prefix", "resume", "resume_at", "slot")

    def __init__(self, group: PaxosGroup, copy: Copy, prefix: str, slot: Slot) -> None:
        self.group = group
        self.ballot: Ballot = group.replica.ballot
        self.copy = copy
        self.prefix = prefix
        self.slot = slot
        self.resume: Callable[[], None] | None = None
        self.resume_at = 0.0

    @property
    def name(self) -> str:
        return name_of(self.prefix, self.group.id, self.slot)

    @property
    def current(self) -> bool:
        return self.group.replica.leading and self.group.replica.ballot == self.ballot and self.copy.log.open


class Offloading(Service):
    """``is_chunked`` returns whether batches of a partition are being merged, which a commit would interrupt."""

    def __init__(
        self,
        host: ServiceHost,
        store: ObjectStore | None,
        values: Values,
        provenances: Provenances,
        is_chunked: Callable[[PartitionLog], bool],
    ) -> None:
        self._host = host
        self._store = store
        self._values = values
        self._provenances = provenances
        self._is_chunked = is_chunked
        self._cleanup = None if store is None else ObjectCleanup(host, store, values.withheld)
        self._backlogs: dict[PartitionLog, _Backlog] = {}
        self._uploads: dict[GroupId, _Upload] = {}
        self._serial = count(1)
        self._check_at = 0.0
        self._checking = False
        self._budget_from = 0.0  # when the bytes uploaded so far are paid for
        self._lowest_backlog: int | None = None
        self._sizes = (0, 0)  # the local and remote bytes of the led partitions that use object storage
        self._sharing: set[NodeId] = set()  # the nodes whose markers this node has seen in its store
        self._strangers: set[NodeId] = set()  # replicas that an upload waits for
        self._greeting = False  # a request about markers is in progress
        self._problem = self._reported = ""

    @property
    def problem(self) -> str:
        """Why this node cannot use object storage as its topics require, or ""."""
        if self._store is None:
            return NO_STORE if self._backlogs or self._values.objects.waiting else ""
        if self._strangers and not self._problem:
            return f"node {min(self._strangers)} does not use the same object_store, or has not reached it yet"
        return self._problem or self._values.objects.problem or (self._cleanup.problem if self._cleanup else "")

    def leader_changed(self, group: PaxosGroup) -> None:
        if self._cleanup is not None:
            self._cleanup.sweep_soon(group.id)

    def next_deadline(self) -> float | None:
        """An idle node relies on its heartbeats for the checks."""
        if not (self._backlogs or self._uploads or self._store):
            return None
        times = [upload.resume_at for upload in self._uploads.values() if upload.resume is not None]
        if self._backlogs and self._budget_from > self._host.clock.now():
            times.append(self._budget_from)
        if (download_at := self._values.objects.next_deadline()) is not None:
            times.append(download_at)
        return min(times, default=None)

    def advance(self, now: float) -> None:
        if self._store is not None:
            self._values.objects.advance(now)
        if now >= self._check_at and not self._checking:
            self._check_at, self._checking = now + CHECK_S, True
            self._host.steps.run(self._check(now))
        if self._backlogs or self._uploads:
            self._continue(now)

    def gauges(self) -> dict[str, float]:
        now, cache = self._host.clock.now(), self._values.objects
        overdue = [now - self._start_at(log, one) for log, one in self._backlogs.items()]
        return {
            "tiered_local_bytes": self._sizes[0],
            "tiered_remote_bytes": self._sizes[1],
            "upload_lag_bytes": self._backlog_bytes,
            "upload_lag_seconds": round(max([0.0, *overdue]), 1),
            "object_store_failing": float(bool(self.problem)),
            "objects_lost": len(cache.lost),
            "objects_awaited": cache.waiting,
            "objects_to_delete": 0 if self._cleanup is None else self._cleanup.pending,
            "object_cache_bytes": cache.size,
        }

    def sums(self) -> dict[str, float]:
        cache = self._values.objects
        return {"object_downloads": cache.downloads, "object_downloaded_bytes": cache.downloaded_bytes}

    # -- planning -----------------------------------------------------------------------------------------------------

    @property
    def _prefix(self) -> str:
        """The folder of this cluster's objects, or "" while its incarnation is unknown."""
        options = self._host.options
        return f"{options.cluster.hex()}/{options.cluster_incarnation}" if options.cluster_incarnation else ""

    @property
    def _backlog_bytes(self) -> int:
        return sum([backlog.due.size for backlog in self._backlogs.values()])

    def _leads(self, group: PaxosGroup) -> bool:
        """Return whether this node leads, and has applied the first command of its term."""
        is_active = group.replica.leading and group.level >= levels.OBJECT_STORAGE
        return is_active and group.machine.leader_ballot == group.replica.ballot and not group.machine.backups.paused

    def _check(self, now: float) -> Iterator[None]:
        options = self._host.options
        led = [group for group in self._host.groups if not options.is_memory(group.id) and self._leads(group)]
        self._clean_up(now, led)
        seen: set[PartitionLog] = set()
        local = remote = 0
        for group in led:
            for number, log in enumerate(_tiered_logs(group), 1):
                local, remote = local + log.bytes - log.remote_bytes, remote + log.remote_bytes
                self._plan(group, log, now)
                seen.add(log)
                if not number % (STEP // 8):
                    yield
        self._backlogs = {log: backlog for log, backlog in self._backlogs.items() if log in seen}
        self._sizes, self._checking = (local, remote), False
        size = self._backlog_bytes
        self._lowest_backlog = min(size, self._lowest_backlog or size) if size else None
        replicas = {node for backlog in self._backlogs.values() for node in backlog.group.replica.replicas}
        self._strangers = replicas - self._sharing
        self._greet()
        if (problem := self.problem) != self._reported:
            self._reported = problem
            self._host.note("object-store-failed" if problem else "object-store-recovered", GroupId(0), problem)

    def _clean_up(self, now: float, led: list[PaxosGroup]) -> None:
        dropped, self._values.dropped_objects = self._values.dropped_objects, []
        if self._cleanup is not None and self._prefix:
            for number, slot in dropped:
                if self._host.groups[number].replica.leading:
                    self._cleanup.dropped(self._host.groups[number], slot, self._prefix)
            self._cleanup.advance(now, led, self._prefix)

    def _plan(self, group: PaxosGroup, log: PartitionLog, now: float) -> None:
        now_ms, size = self._host.timekeeper.settled_ms(), self._host.options.object_bytes
        due = due_batches(log, now_ms, group.machine.timeline, size) if log.open and offloads(log.config) else None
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

    def _greet(self) -> None:
        """Store this node's marker, and then look for those of the replicas that an upload waits for."""
        store, prefix, node = self._store, self._prefix, self._host.options.node
        if store is None or not prefix or self._greeting or self._host.meta.level < levels.OBJECT_STORAGE:
            return

        def answered(result: list[str] | CorgiError | None) -> None:
            self._greeting = False
            self._problem = result.message if isinstance(result, CorgiError) else ""
            if result is None:
                self._sharing.add(node)
            elif isinstance(result, list):
                self._sharing.update([other for other in self._strangers if marker_of(prefix, other) in result])
            self._strangers -= self._sharing

        self._greeting = node not in self._sharing or bool(self._strangers)
        if node not in self._sharing:
            store.put(marker_of(prefix, node), b"", answered)
        elif self._strangers:
            store.list(nodes_folder(prefix), answered)

    # -- uploads ------------------------------------------------------------------------------------------------------

    def _continue(self, now: float) -> None:
        for upload in [one for one in self._uploads.values() if one.resume is not None and now >= one.resume_at]:
            resume, upload.resume = upload.resume, None
            if resume is not None:
                resume()
        if len(self._uploads) >= UPLOADS_MAX or now < self._budget_from or self._store is None:
            return
        for log, backlog in self._backlogs.items():
            if self._may_start(log, backlog, now):
                self._start(log, backlog, now)
                return

    def _may_start(self, log: PartitionLog, backlog: _Backlog, now: float) -> bool:
        group = backlog.group
        if now < max(self._start_at(log, backlog), backlog.retry_at) or group.id in self._uploads:
            return False
        return self._leads(group) and self._sharing.issuperset(group.replica.replicas)

    def _start(self, log: PartitionLog, backlog: _Backlog, now: float) -> None:
        group, options = backlog.group, self._host.options
        self._plan(group, log, now)  # the index may have changed
        if log not in self._backlogs or not self._may_start(log, backlog, now):
            return
        self._backlogs[log] = self._backlogs.pop(log)  # partitions take turns
        growth = max(self._backlog_bytes - (self._lowest_backlog or 0), 0)
        self._budget_from = now + backlog.due.run.size / (options.offload_bytes_per_s * (1 + growth / GROWTH_BYTES))
        slot = object_slot(group.machine.epoch, next(self._serial))
        upload = self._uploads[group.id] = _Upload(group, Copy(log, backlog.due.run), self._prefix, slot)
        self._read(upload, copy_runs(group, [upload.copy], self._provenances), None)

    def _read(self, upload: _Upload, steps: Steps, values: chunking.Values | None) -> None:
        self._host.steps.run(self._copy(upload, steps, values))

    def _copy(self, upload: _Upload, steps: Steps, values: chunking.Values | None) -> Iterator[None]:
        """Copy batches until a read has to be waited for. ``values`` answer the previous one."""
        copy, group = upload.copy, upload.group
        while upload.current:
            try:
                slots = next(steps) if values is None else steps.send(values)
            except StopIteration:
                break
            except Exception as error:  # noqa: BLE001 - the next leader would copy the same batches, and stop too
                report_rebuild(self._host, group.id, copy.log, "object", error)
                break
            values = None
            if slots is not None:
                self._values.read_many(group.id, slots, partial(self._read, upload, steps))
                return
            yield
        directory = directory_of(copy.chunk) if copy.chunk and upload.current else None
        if directory is None:
            self._end(upload, failed=True)
            return
        yield
        log, run, origin = copy.log, copy.run, Slot(max(1, *directory.slots))
        times = directory.times[0], directory.times[-1]
        batches = log.topic, log.partition, run.first, run.end, run.size
        command = Offloaded(*batches, origin, *times, upload.slot, upload.prefix)
        content, copy.chunk = encode_object(group.id, upload.slot, log.topic, log.partition, copy.chunk), b""
        self._put(upload, content, command)

    def _put(self, upload: _Upload, content: bytes, command: Offloaded) -> None:
        def stored(error: CorgiError | None) -> None:
            self._problem = "" if error is None else error.message
            if error is None:
                self._host.count("object_uploads")
                self._host.count("object_uploaded_bytes", len(content))
                self._commit(upload, command)
            else:
                self._later(upload, partial(self._put, upload, content, command), RETRY_S)

        if self._store is not None and upload.current:
            self._store.put(upload.name, content, stored)
        else:
            self._discard(upload)

    def _commit(self, upload: _Upload, command: Offloaded) -> None:
        def applied(outcome: Outcome) -> None:
            if (outcome.error, outcome.detail) == OUTDATED:
                self._discard(upload)
                return
            if outcome.error and self._cleanup is not None:  # it may still be applied, so only a sweep can delete it
                self._cleanup.sweep_soon(upload.group.id)
            self._end(upload, failed=bool(outcome.error))

        if not upload.current:
            self._discard(upload)
        elif self._is_chunked(upload.copy.log):
            self._later(upload, partial(self._commit, upload, command), CHECK_S / 50)
        else:
            self._host.submit(
                upload.group.id, CommandKind.OFFLOADED, encode_offloaded(command), applied,
                timeout_s=COMMIT_S, frees_space=True, fence=upload.ballot,
            )  # fmt: skip

    def _later(self, upload: _Upload, resume: Callable[[], None], delay_s: float) -> None:
        upload.resume, upload.resume_at = resume, self._host.clock.now() + delay_s

    def _discard(self, upload: _Upload) -> None:
        """End an upload that is certain never to be committed."""
        if self._cleanup is not None:
            self._cleanup.discard(upload.name)
        self._end(upload, failed=True)

    def _end(self, upload: _Upload, *, failed: bool) -> None:
        del self._uploads[upload.group.id]
        log, now = upload.copy.log, self._host.clock.now()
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
    for topic, partitions in machine.held.items() if machine.objects.last or machine.tiered_topics else ():
        logs = [machine.partitions[topic, partition] for partition in partitions]
        found += logs if topic in machine.tiered_topics else [log for log in logs if log.remote_bytes]
    return found
