"""Building a node's data folder from a backup, without a running cluster.

Every founder of the new cluster does this on its own. The result depends only on the backup and the list of founders,
so they start as equal replicas of every Paxos group.

Invariants:

- Existing data is never deleted. It is moved aside, and only after the whole backup has been read and verified.
- The folder loses its old identity first and gets the new one last, so no node starts from a mixture of the two.
- After a failed restore, the folder holds either its old node or ``STAGING``. It never looks empty, so
  ``--bootstrap-if-empty`` cannot found an empty cluster in it.
"""

import contextlib
import itertools
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from corgi.base import levels
from corgi.base.batches.objects import FIRST_OBJECT, folder_of, is_object, name_of
from corgi.base.cluster.command import Buffer
from corgi.base.cluster.incarnation import FoundingState, Start
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import FOUNDERS_MAX, SEGMENT_BYTES
from corgi.base.ports import LogRecord, RecordKind, SnapshotName
from corgi.broker.paxos_groups.values import checksum_of
from corgi.core.log.record import LogIdentity
from corgi.core.log.slots import SlotTable
from corgi.core.log.snapshot import encode_snapshot, stem
from corgi.core.log.writer import BATCH_BYTES_MAX, Journal
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.cluster_settings import STORE_LOCATION, STORE_TARGET
from corgi.core.state.metadata.directory import with_unconfirmed_logins
from corgi.core.state.metadata.nodes import GroupPlacement, Nodes
from corgi.core.state.partitions.store_ownership import LOST_MAX
from corgi.core.state.partitions.stored_objects import Prefix
from corgi.core.state.queues.settled import NOTHING
from corgi.core.state.snapshots.snapshot import Capture
from corgi.server.backup.archive import Archive
from corgi.server.backup.layout import GroupBackup, Manifest, live_slots
from corgi.server.backup.old_clients import fence_old_clients
from corgi.server.backup.stores import Store
from corgi.server.runtime import platform
from corgi.server.runtime.durable import make_folder, replace_file, sync_folder
from corgi.server.runtime.folder import (
    IDENTITY,
    LOCK,
    RESTORING,
    SNAPSHOTS,
    SPOOL,
    WAL,
    Folder,
    clear_if_vacant,
    lock_folder,
)
from corgi.server.runtime.segments import NO_SPACE, make_segment, segment_path, write_fully
from corgi.server.runtime.snapshots import SUFFIX

STAGING = RESTORING  # the subfolder in which the node is built
REPLACING = "replacing"  # the subfolder into which the old data is being moved
REPLACED = "replaced-"  # its name afterwards, followed by a number

GroupData = tuple[Machine, Iterable[tuple[Slot, Buffer]]]  # a group's state, and the values that it refers to


@contextlib.contextmanager
def restoring(path: Path, *, replace: bool = False, locked: bool = False) -> Iterator[None]:
    """Lock and mark a data folder for ``restore``. Enter this first, so that every later failure leaves the mark.

    Args:
        replace: Accept a folder that holds a node.
        locked: The caller holds the folder's lock.

    Raises:
        CorgiError: "invalid-configuration", "data-folder-in-use" or "disk-full".
    """
    try:
        make_folder(path)
        lock = None if locked else lock_folder(path)
        try:
            clear_if_vacant(path)
            _check_usable(path, replace)
            make_folder(path / STAGING)
            _empty(path / STAGING)
            try:
                yield
            finally:
                _empty(path / STAGING)
                if (path / IDENTITY).exists():
                    (path / STAGING).rmdir()
        finally:
            if lock is not None:
                os.close(lock)
    except OSError as error:
        if error.errno in NO_SPACE:
            raise CorgiError("disk-full", f"{path} has no space for the new data", hint="use a larger disk") from None
        raise CorgiError("invalid-configuration", f"the data folder {path} cannot be used: {error}") from None


def restore(
    archive: Archive,
    manifest: Manifest,
    path: Path,
    *,
    cluster: bytes,
    node: NodeId,
    founders: Sequence[NodeId],
    start: Start = "bootstrap",
    segment_bytes: int = SEGMENT_BYTES,
    object_store: Store | None = None,
) -> Path | None:
    """Make ``path`` a node of a new cluster that has the backup's data. Call it within ``restoring(path)``.

    The restored nodes found their incarnation like empty ones that were started in the mode ``start``. Messages
    that were in object storage are copied from the backup to ``object_store``, under names of the new cluster.

    Returns:
        The subfolder to which the folder's old contents were moved, if it had any.

    Raises:
        CorgiError: "invalid-configuration", or the errors of ``Archive``.
    """
    if cluster.hex() == manifest.cluster:
        what = f"cluster_id {manifest.cluster} is that of the cluster that was backed up, whose nodes could connect"
        hint = f'set cluster_id = "{os.urandom(16).hex()}" (or 32 other random hex digits) on all nodes'
        raise CorgiError("invalid-configuration", what, hint=hint)
    if len(founders) > FOUNDERS_MAX:
        what = f"members: a backup can be restored onto at most {FOUNDERS_MAX} nodes, not {len(founders)}"
        raise CorgiError("invalid-configuration", what, hint="add the others afterwards with: corgi node invite")
    founders = sorted(founders)
    with Folder.bootstrap(
        path / STAGING,
        cluster,
        node,
        manifest.groups,
        memory_groups=manifest.memory_groups,
        founders=founders,
        segment_bytes=segment_bytes,
        founding=FoundingState(start=start, founders=tuple(founders), origin=manifest.id),
    ) as folder:
        objects = _ObjectWriter(object_store, f"{cluster.hex()}/restored-{manifest.id}")
        write_groups(folder, _groups_of(archive, manifest, founders, objects), segment_bytes)
    return install(path)


def write_groups(folder: Folder, groups: Iterable[GroupData], segment_bytes: int) -> None:
    """Fill a new folder with the state and the live values of each Paxos group."""
    path = folder.path
    make_folder(path / SNAPSHOTS)
    log = _LogWriter(path / WAL, LogIdentity(folder.cluster, folder.node), segment_bytes)
    written = [_write_snapshot(path, machine, log.store(machine.group, values)) for machine, values in groups]
    last_segment = log.close()
    for name in written:  # a start then scans only the last segment
        _snapshot_path(path, name).rename(_snapshot_path(path, name._replace(first_segment=last_segment)))
    sync_folder(path / SNAPSHOTS)
    folder.mark_clean()


def install(path: Path) -> Path | None:
    """Replace the folder's contents with the node in ``STAGING``. Return where the old ones went, if any."""
    aside = _move_aside(path)
    for name in (WAL, SNAPSHOTS, SPOOL, IDENTITY):
        if (path / STAGING / name).exists():
            (path / STAGING / name).rename(path / name)
            sync_folder(path)
    return aside


def prepare_state(machine: Machine, founders: Sequence[NodeId], added_replicas: int = 0) -> None:
    """Remove the old nodes and clients from a group's state, and pause its retention, timers, tokens and passwords.

    ``added_replicas`` is the replica count of a group that was added after the bootstrap. Like all groups,
    it starts on every founder.
    """
    fence_old_clients(machine)
    for key, settled in list(machine.settled.items()):
        if settled.workers:  # no worker follows to a new cluster id, and delivery would wait for their sessions
            machine.settled.put(key, settled._replace(workers=NOTHING, cancelled=NOTHING))
    machine.windows = {}
    machine.directory = with_unconfirmed_logins(machine.directory)
    machine.cursors.coordinators.clear()
    machine.leader_node = machine.leader_ballot = 0
    on_some = 0 < added_replicas < len(founders)
    machine.replica_set = ReplicaSet(machine.applied, tuple(founders)) if on_some else ReplicaSet()
    old = machine.nodes.view
    further = tuple(GroupPlacement(tuple(founders[: len(place.nodes)])) for place in old.further)
    settings = {key: value for key, value in old.settings.items() if key not in (STORE_LOCATION, STORE_TARGET)}
    machine.nodes.commit(Nodes().view._replace(further=further, added=old.added, settings=settings))
    machine.store = machine.store.for_new_cluster(location="")
    machine.backups = machine.backups._replace(paused=True)


def _old_contents(path: Path) -> set[str]:
    names = {entry.name for entry in path.iterdir() if not entry.name.startswith(REPLACED)}
    return names - {LOCK, "lost+found", STAGING, REPLACING}


def _check_usable(path: Path, replace: bool) -> None:
    """Refuse a folder unless it is empty, holds the remains of an interrupted restore, or a node to be replaced."""
    names = _old_contents(path)
    interrupted = (path / STAGING).exists() and IDENTITY not in names
    of_node = bool(names & {IDENTITY, WAL})
    if names and not interrupted and not (replace and of_node):
        what = f"the data folder {path} is not empty: it contains {min(names)!r}"
        hint = "stop the node and add --replace, which moves its data aside" if of_node else "use an empty folder"
        raise CorgiError("invalid-configuration", what, hint=hint)


def _empty(folder: Path) -> None:
    for entry in folder.iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def _move_aside(path: Path) -> Path | None:
    """Move the old contents into a new subfolder; the data folder may be a mount point, so it cannot be renamed."""
    moving = path / REPLACING
    for name in sorted(_old_contents(path), key=lambda name: (name != IDENTITY, name)):
        make_folder(moving)
        (path / name).rename(moving / name)
        sync_folder(moving)
        sync_folder(path)
    if not moving.exists():
        return None
    candidates = (path / f"{REPLACED}{number}" for number in itertools.count(1))
    aside = moving.rename(next(one for one in candidates if not one.exists()))
    sync_folder(path)
    return aside


def _groups_of(
    archive: Archive, manifest: Manifest, founders: list[NodeId], objects: _ObjectWriter
) -> Iterator[GroupData]:
    """Yield the backup's groups as the new cluster starts with them. Memory groups have no messages."""
    first_groups = manifest.groups + manifest.memory_groups
    added: dict[int, int] = {}
    for part in manifest.parts:
        machine = archive.state(manifest, part)
        added |= {first_groups + n: len(place.nodes) for n, place in enumerate(machine.nodes.view.further)}
        prepare_state(machine, founders, added.get(part.group, 0))
        if manifest.groups <= part.group < first_groups:  # only its schedules have to wait
            machine.backups = machine.backups._replace(paused=bool(machine.schedules.by_key))
        _declare_absent_objects(machine, part)
        live = live_slots(machine)
        objects.adopt(machine, live)
        yield machine, objects.without_objects(part.group, archive.values(part, live))
    for number in manifest.omitted_memory_groups:
        machine = Machine(GroupId(number), first_groups)
        fence_old_clients(machine)
        yield machine, ()


def _declare_absent_objects(machine: Machine, part: GroupBackup) -> None:
    """Declare lost exactly the objects that the backup lacks. Otherwise readers would wait for them forever."""
    if machine.level >= levels.OWNED_STORE:
        absent = sorted(filter(is_object, part.lost))
        machine.store = machine.store._replace(lost=frozenset(absent[:LOST_MAX]))


def _write_snapshot(path: Path, machine: Machine, table: SlotTable) -> SnapshotName:
    name, capture = SnapshotName(machine.group, machine.applied, 1), Capture(machine)
    sections = encode_snapshot(
        name.group, name.slot, Ballot(0), capture.sections(), table.runs(name.slot), machine.level
    )
    replace_file(_snapshot_path(path, name), b"".join([chunk for chunks in sections for chunk in chunks]))
    capture.end()
    return name


def _snapshot_path(path: Path, name: SnapshotName) -> Path:
    return path / SNAPSHOTS / f"{stem(name)}{SUFFIX}"


class _ObjectWriter:
    """Copies a backup's objects to the new cluster's store. The founders may all do that at the same time."""

    def __init__(self, store: Store | None, prefix: str) -> None:
        self._store = store
        self._prefix = prefix

    def adopt(self, machine: Machine, live: set[Slot]) -> None:
        """Make a group's state refer to the copies. Raises CorgiError "invalid-configuration" without a store."""
        has_objects = any(map(is_object, live))
        if has_objects and self._store is None:
            what = "the backup has messages from object storage, and this node has no place for them"
            raise CorgiError("invalid-configuration", what, hint="set object_store in the configuration of all nodes")
        prefixes = (Prefix(FIRST_OBJECT, self._prefix, adopted=True),) if has_objects else ()
        machine.objects = machine.objects._replace(prefixes=prefixes)

    def without_objects(self, group: GroupId, values: Iterable[tuple[Slot, Buffer]]) -> Iterator[tuple[Slot, Buffer]]:
        """Store the objects among these values, unless another founder has, and yield the other values."""
        stored: dict[str, int] | None = None
        for slot, value in values:
            if not is_object(slot) or self._store is None:
                yield slot, value
                continue
            stored = self._store.sizes(folder_of(self._prefix, group)) if stored is None else stored
            if stored.get(name := name_of(self._prefix, group, slot)) != len(value):
                self._store.put(name, bytes(value))


class _LogWriter:
    """Writes values into a new log. Nothing reads it before ``close``, so each segment is synced only once."""

    def __init__(self, folder: Path, identity: LogIdentity, segment_bytes: int) -> None:
        self._folder = folder
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._journal = Journal(list, segment_bytes=segment_bytes)
        self._add_segment()

    def store(self, group: GroupId, values: Iterable[tuple[Slot, Buffer]]) -> SlotTable:
        """Write a group's values, and return their positions and checksums."""
        table = SlotTable()
        for slot, value in values:
            self._journal.append(LogRecord(RecordKind.STORE, group, Ballot(0), slot, Slot(0), value))
            if self._journal.pending_bytes >= BATCH_BYTES_MAX:
                self._drain(table)
        self._drain(table)
        return table

    def close(self) -> int:
        """Make the log durable, and return its last segment."""
        self._drain(SlotTable(), close=True)
        last = max(1, self._journal.segment)
        for number in range(1, last + 1):
            with segment_path(self._folder, number).open("r+b") as file:
                platform.sync_file(file.fileno())
        return last

    def _drain(self, table: SlotTable, *, close: bool = False) -> None:
        journal = self._journal
        while True:
            if not journal.segments_ahead:
                self._add_segment()
            batch = journal.take(0.0, close=close)
            if batch is None:
                return
            with segment_path(self._folder, batch.segment).open("r+b") as file:
                write_fully(file.fileno(), batch.buffers, batch.offset)
            journal.synced(batch)
            for record in batch.records:
                table.put(record.slot, record.position, len(record.payload))
                table.identify(record.slot, checksum_of(record.payload))

    def _add_segment(self) -> None:
        number, salt = self._journal.next_segment, int.from_bytes(os.urandom(8), "big")
        make_segment(self._folder, self._identity, number, self._segment_bytes, salt)
        self._journal.prepared(number, salt)
