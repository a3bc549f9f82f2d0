"""The data folder: the node's identity, its boot counter, and the lock that gives one process exclusive use.

An identity is created only explicitly: by ``bootstrap`` for a new cluster, ``join`` for a new node, or ``rejoin`` for a
node that lost its disk. An empty folder never becomes a node automatically, because a node that has lost its votes must
not vote. ``node.json`` is replaced atomically, so a crash leaves either the old or the new version.
"""

import contextlib
import json
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import SystemRandom
from typing import Any

import msgspec

from corgi.base import levels
from corgi.base.cluster.incarnation import EARLIER_RELEASE, FoundingState, Incarnation
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, next_boot
from corgi.base.levels import Level
from corgi.base.limits import SEGMENT_BYTES
from corgi.core.log.record import DATA_FROM, LogIdentity
from corgi.server.runtime import platform
from corgi.server.runtime.ballast import with_ballast
from corgi.server.runtime.durable import UNFINISHED, make_folder, replace_file, sync_folder
from corgi.server.runtime.platform import kernel_boot_id
from corgi.server.runtime.segments import NO_SPACE, make_segment, segment_numbers, segment_path

FORMAT_OF_FIRST_LEVEL = 1  # readable by release 0.1.0
FORMAT_VERSION = 2  # used above the first feature level, so that older releases refuse the folder
FORMAT_WITH_FOUNDING = 3  # only in the file: releases before 0.4.0 would take the key for damage
_JOINING_LEVEL = Level(2)  # the lowest whose format has members; a higher one could raise the whole cluster
IDENTITY = "node.json"
LOCK = "lock"
WAL = "wal"
SNAPSHOTS = "snapshots"
_OF_MEMORY = frozenset({"memory_groups", "kernel", "clean", "memory_lost"})
_OF_LEVELS = frozenset({"level", "gone", "founders", "members"})
ASKING = "joining"  # file that holds a node's incarnation until it has joined
DERIVED = "derived"  # files that are rebuilt from the log
SPOOL = "spool"
USERS = "users"  # the copy of the user directory
PROVIDER_KEYS = "provider-keys"  # copies of the public keys of identity providers
RESTORING = "restoring"  # the subfolder in which a restore builds the node
_DISCARDED = "discarded"  # a log that is being deleted
_NOT_OURS = frozenset(
    {LOCK, DERIVED, PROVIDER_KEYS, "lost+found", IDENTITY + UNFINISHED, ASKING}
)  # allowed in a folder that counts as empty

Known = dict[str, str | int]  # a member, in the form used by the configuration
_decode_founding = msgspec.json.Decoder(FoundingState).decode


@dataclass(frozen=True, slots=True)
class Identity:
    """The contents of ``node.json``. Ids are in hex.

    Attributes:
        boot: Increases with each start.
        recovering: The node may not vote yet.
        kernel: The machine's boot id at the last start.
        clean: The node has since shut down with all writes durable.
        memory_lost: Identifies the power loss from which the memory groups have not yet recovered.
        level: The node's feature level.
        gone: Members that the feature level does not wait for.
        founders: The nodes that first hosted the Paxos groups.
        members: The initial member list of a node that joined later.
        founding: The cluster's incarnation, or the node's part in founding one.
    """

    format: int
    cluster: str
    node: int
    incarnation: str
    boot: int
    groups: int
    recovering: bool
    memory_groups: int = 0
    kernel: str = ""
    clean: bool = False
    memory_lost: str = ""
    level: int = levels.FIRST
    gone: tuple[int, ...] = ()
    founders: tuple[int, ...] = ()
    members: tuple[Known, ...] = ()
    founding: FoundingState = EARLIER_RELEASE


class Folder:
    """An open data folder, locked until ``close``. Created by ``open``, ``bootstrap``, ``join`` or ``rejoin``."""

    def __init__(self, path: Path, lock: int, identity: Identity) -> None:
        self._lock = lock
        self._writing = threading.Lock()
        self._identity = identity
        self.path = path

    @property
    def cluster(self) -> bytes:
        """Cluster id, 16 bytes."""
        return bytes.fromhex(self._identity.cluster)

    @property
    def node(self) -> NodeId:
        return NodeId(self._identity.node)

    @property
    def incarnation(self) -> bytes:
        """16 random bytes that identify this disk among all that have had this node id."""
        return bytes.fromhex(self._identity.incarnation)

    @property
    def boot(self) -> int:
        """The boot counter. It increases with each start and never repeats, even on a replaced or restored disk."""
        return self._identity.boot

    @property
    def groups(self) -> int:
        """The number of Paxos groups in the cluster."""
        return self._identity.groups

    @property
    def memory_groups(self) -> int:
        """The number of additional Paxos groups whose votes are acknowledged before they are synced."""
        return self._identity.memory_groups

    @property
    def memory_lost(self) -> str:
        """The id of the power loss from which the memory groups have not yet recovered, or ""."""
        return self._identity.memory_lost

    @property
    def level(self) -> Level:
        """The node's recorded feature level."""
        return Level(self._identity.level)

    @property
    def gone(self) -> tuple[NodeId, ...]:
        """The members that the feature level does not wait for."""
        return tuple(map(NodeId, self._identity.gone))

    @property
    def founders(self) -> tuple[NodeId, ...]:
        """The nodes that first hosted the Paxos groups. If empty, the configuration defines them."""
        return tuple(map(NodeId, self._identity.founders))

    @property
    def recovering(self) -> bool:
        """Whether the node replaces a lost disk and must recover from a majority before it votes."""
        return self._identity.recovering

    @property
    def founding(self) -> FoundingState:
        """The cluster's incarnation, or the node's part in founding one."""
        return self._identity.founding

    @classmethod
    def open(
        cls,
        path: Path,
        node: NodeId,
        cluster_id: bytes | None = None,
        *,
        alone: bool = False,
        segment_bytes: int = SEGMENT_BYTES,
        kernel: str | None = None,
        founders: Iterable[int] = (),
    ) -> Folder:
        """Lock an existing folder and durably increment its boot counter.

        If all log segments are missing, the disk is treated as replaced: the node starts a new log and recovers from
        its peers before it votes.

        Args:
            alone: The node has no peers, so a missing log is an error.
            kernel: Overrides the machine's boot id. A changed boot id after an unclean stop means a power loss.
            founders: The configured nodes, for a folder that does not record its founders yet.

        Raises:
            CorgiError: "data-folder-empty", "data-folder-in-use", "wrong-cluster" (another node or cluster id),
                "unsupported-version", "log-damaged" (the identity or a lone node's log is missing), "disk-full",
                "cluster-replaced" or "invalid-configuration".
        """
        if not path.is_dir():
            raise CorgiError("data-folder-empty", f"the data folder {path} does not exist")

        def identify() -> Identity:
            identity = read_identity(path)
            if identity.node != node:
                what = f"the data folder {path} belongs to node {identity.node}, this is node {node}"
                raise CorgiError("wrong-cluster", what)
            if cluster_id is not None and identity.cluster != cluster_id.hex():
                what = f"the data folder {path} belongs to cluster {identity.cluster}, this is {cluster_id.hex()}"
                raise CorgiError("wrong-cluster", what)
            if identity.founding.fenced:
                raise fenced_error(path)
            if not (path / WAL).is_dir() or not segment_numbers(path / WAL):
                if alone:
                    what = f"all log segments in {path / WAL} are missing, and no other node has their messages"
                    raise CorgiError(
                        "log-damaged", what, hint="restore the data folder, or start over with an empty one"
                    )
                identity = _new_incarnation(path, identity, segment_bytes)
            identity = _noticed(identity, kernel_boot_id() if kernel is None else kernel)
            identity = replace(identity, founders=identity.founders or tuple(sorted(founders)))
            return replace(identity, boot=next_boot(identity.boot, _wall_ms(), SystemRandom()))

        return cls._take(path, identify)

    @classmethod
    def bootstrap(
        cls,
        path: Path,
        cluster_id: bytes,
        node: NodeId,
        groups: int,
        *,
        memory_groups: int = 0,
        founders: Iterable[int] = (),
        segment_bytes: int = SEGMENT_BYTES,
        founding: FoundingState = EARLIER_RELEASE,
    ) -> Folder:
        """Initialise ``path`` for the first start of a node of a new cluster. ``founders`` lists all its nodes.

        Raises CorgiError "invalid-configuration" if the folder is not empty, "data-folder-in-use" or "disk-full".
        """
        counts, initial = (groups, memory_groups), (tuple(founders), (), founding)
        return cls._create(
            path, cluster_id, node, counts, segment_bytes, recovering=False, level=levels.NEWEST, initial=initial
        )

    @classmethod
    def rejoin(
        cls,
        path: Path,
        cluster_id: bytes,
        node: NodeId,
        groups: int,
        *,
        memory_groups: int = 0,
        segment_bytes: int = SEGMENT_BYTES,
        founding: FoundingState = EARLIER_RELEASE,
    ) -> Folder:
        """Like ``bootstrap``, for a node of a running cluster that lost its disk. It recovers before it votes."""
        counts, initial = (groups, memory_groups), ((), (), founding)
        return cls._create(
            path, cluster_id, node, counts, segment_bytes, recovering=True, level=levels.FIRST, initial=initial
        )

    @classmethod
    def join(
        cls,
        path: Path,
        cluster_id: bytes,
        node: NodeId,
        groups: int,
        *,
        memory_groups: int,
        incarnation: bytes,
        founders: Iterable[int],
        members: Iterable[Known],
        cluster_incarnation: str = "",
        segment_bytes: int = SEGMENT_BYTES,
    ) -> Folder:
        """Like ``bootstrap``, for a new node of a running cluster. It has never voted, so it needs no recovery."""
        initial = (tuple(founders), tuple(members), FoundingState(Incarnation(cluster_incarnation)))
        counts = (groups, memory_groups)
        return cls._create(
            path,
            cluster_id,
            node,
            counts,
            segment_bytes,
            recovering=False,
            level=_JOINING_LEVEL,
            incarnation=incarnation,
            initial=initial,
        )

    def mark_recovered(self) -> None:
        """Durably record that the node may vote.

        Like all ``mark_`` methods, it raises CorgiError "disk-full" or "invalid-configuration".
        """
        self._note(recovering=False)

    def mark_memory_recovered(self) -> None:
        """Durably record that the memory groups may vote."""
        self._note(memory_lost="")

    def mark_level(self, level: Level, gone: Iterable[NodeId] = ()) -> None:
        """Durably record the feature level. Releases that do not support it then refuse the folder."""
        self._note(format=_format_of(level), level=level, gone=tuple(sorted(gone)))

    def mark_founders(self, founders: Iterable[NodeId]) -> None:
        """Durably record the nodes that first hosted the Paxos groups."""
        self._note(founders=tuple(founders))

    def mark_members(self, members: Iterable[Known]) -> None:
        """Durably record the member list of a node that has none in its configuration."""
        self._note(members=tuple(members))

    def mark_founding(self, state: FoundingState) -> None:
        """Durably record a step of the founding, or the incarnation."""
        self._note(founding=state)

    def start_over(self, incarnation: Incarnation, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Turn the folder of a stopped node that has never voted into that of a node that rejoins ``incarnation``.

        The log goes first. After a crash before the new identity is written, the node thus has a new, empty disk.
        """
        identity = replace(self._identity, format=_format_of(levels.FIRST), level=levels.FIRST, gone=(), founders=())
        boot = next_boot(identity.boot, _wall_ms(), SystemRandom())
        try:
            _remove_data(self.path)
            identity = replace(identity, boot=boot, memory_lost="", clean=False, founding=FoundingState(incarnation))
            self._identity = _new_incarnation(self.path, identity, segment_bytes)
        except OSError as error:
            raise _unusable(self.path, error) from error

    def mark_clean(self) -> None:
        """Durably record a clean shutdown, with all writes durable."""
        if self.memory_groups:
            self._note(clean=True)

    def mark_sync_failed(self) -> None:
        """Record a failed sync, which the next start treats as a power loss."""
        if self.memory_groups:
            self._note(kernel="")

    def _note(self, **changes: Any) -> None:
        """Durably change the identity, unless it has these values. Any thread may call this."""
        with self._writing:
            identity = replace(self._identity, **changes)
            if identity == self._identity:
                return
            try:
                _write(self.path, identity)
            except OSError as error:
                raise _unusable(self.path, error) from error
            self._identity = identity

    def close(self) -> None:
        """Release the lock. Safe to call twice."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> Folder:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @classmethod
    def _create(
        cls,
        path: Path,
        cluster_id: bytes,
        node: NodeId,
        counts: tuple[int, int],
        segment_bytes: int,
        *,
        recovering: bool,
        level: Level,
        incarnation: bytes = b"",
        initial: tuple[tuple[int, ...], tuple[Known, ...], FoundingState],
    ) -> Folder:
        if len(cluster_id) != 16:
            raise CorgiError("invalid-argument", f"a cluster id must have 16 bytes, not {len(cluster_id)}")
        if not 1 <= node <= 0xFFFF:
            raise CorgiError("invalid-argument", f"a node id must be 1 to 65535, not {node}")

        def identify() -> Identity:
            clear_if_vacant(path)
            _check_empty(path)
            identity = LogIdentity(cluster_id, node)
            (path / WAL).mkdir(mode=0o700, exist_ok=True)
            make_segment(path / WAL, identity, 1, segment_bytes, int.from_bytes(os.urandom(8), "big"))
            disk = (incarnation or os.urandom(16)).hex()
            boot = next_boot(0, _wall_ms(), SystemRandom())
            groups, memory_groups = counts
            events = (_format_of(level), cluster_id.hex(), node, disk, boot, groups, recovering)
            founders, members, founding = initial
            created = Identity(*events, memory_groups, kernel_boot_id(), level=level)
            return replace(created, founders=founders, members=members, founding=founding)

        try:
            make_folder(path)
        except OSError as error:
            raise _unusable(path, error) from error
        return cls._take(path, identify)

    @classmethod
    def _take(cls, path: Path, identify: Callable[[], Identity]) -> Folder:
        """Lock the folder, then read or create its identity and write it back."""
        lock_file = lock_folder(path)
        try:
            identity = identify()
            _write(path, identity)
        except OSError as error:
            os.close(lock_file)
            raise _unusable(path, error) from error
        except BaseException:
            os.close(lock_file)
            raise
        return cls(path, lock_file, identity)


def _format_of(level: int) -> int:
    return FORMAT_VERSION if level > levels.FIRST else FORMAT_OF_FIRST_LEVEL


def _noticed(identity: Identity, kernel: str) -> Identity:
    """Update the identity for a start under boot id ``kernel``, detecting a power loss since the last run.

    If the platform has no boot id, every unclean stop counts as a power loss.
    """
    lost = identity.memory_lost
    if identity.memory_groups and not identity.clean and (not kernel or kernel != identity.kernel):
        lost = os.urandom(8).hex()
    return replace(identity, kernel=kernel, clean=False, memory_lost=lost)


def _new_incarnation(path: Path, identity: Identity, segment_bytes: int) -> Identity:
    """Start a new incarnation after the log was lost, removing the old snapshots.

    ``recovering`` is durable before the new log exists, so a crash cannot leave a node that has lost votes and may
    vote.
    """
    shutil.rmtree(path / SNAPSHOTS, ignore_errors=True)
    fresh = replace(identity, incarnation=os.urandom(16).hex(), recovering=True)
    _write(path, fresh)
    (path / WAL).mkdir(mode=0o700, exist_ok=True)
    salt = int.from_bytes(os.urandom(8), "big")
    make_segment(path / WAL, LogIdentity(bytes.fromhex(fresh.cluster), NodeId(fresh.node)), 1, segment_bytes, salt)
    return fresh


def _remove_data(path: Path) -> None:
    """Delete the log, and then everything that is derived from it. The spool stays."""
    if (path / WAL).exists():
        shutil.rmtree(path / _DISCARDED, ignore_errors=True)
        (path / WAL).rename(path / _DISCARDED)  # in one step: a part of a log would count as damage
        sync_folder(path)
    for name in (SNAPSHOTS, DERIVED, _DISCARDED):
        shutil.rmtree(path / name, ignore_errors=True)
    (path / USERS).unlink(missing_ok=True)


def holds_node(path: Path) -> bool:
    """Return whether the folder has an identity that matters: any, except that of a node that only waits to found."""
    try:
        return (path / IDENTITY).exists() and not read_identity(path).founding.vacant
    except CorgiError, OSError:
        return True  # opening it reports the error


def clear_if_vacant(path: Path) -> None:
    """Empty a locked folder whose node only waited to found a cluster. Raises OSError."""
    if (path / IDENTITY).exists() and not holds_node(path):
        _remove_data(path)
        (path / IDENTITY).unlink()


def fenced_error(path: Path) -> CorgiError:
    return CorgiError(
        "cluster-replaced",
        f"the cluster was recovered without the data in {path}, so this node is fenced",
        hint="keep a copy of the folder if its messages matter; then empty it, and start the node with --rejoin",
    )


def joined(path: Path) -> tuple[NodeId, bytes, tuple[Known, ...]] | None:
    """Return (node id, cluster id, initial members) of a node that joined a running cluster.

    Return None for an empty folder or a node that is defined by its configuration. Raises like ``Folder.open``.
    """
    if not (path / IDENTITY).exists():
        return None
    identity = read_identity(path)
    return (NodeId(identity.node), bytes.fromhex(identity.cluster), identity.members) if identity.members else None


def lock_folder(path: Path) -> int:
    """Lock the folder, write our process id to the lock file, and return its descriptor.

    Raises CorgiError "data-folder-in-use".
    """
    platform.require_node_support()
    try:
        fd = os.open(path / LOCK, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise _unusable(path, error) from error
    try:
        platform.lock(fd)
    except OSError as error:
        if not isinstance(error, BlockingIOError):  # the file system has no locks
            os.close(fd)
            raise _unusable(path, error) from error
        holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
        os.close(fd)
        what = f"the data folder {path} is in use by process {holder}"
        raise CorgiError("data-folder-in-use", what) from error
    with contextlib.suppress(OSError):  # only an error message needs the ID, and the disk may be full
        os.ftruncate(fd, os.pwrite(fd, f"{os.getpid()}\n".encode(), 0))
    return fd


def _check_empty(path: Path) -> None:
    """Raise "invalid-configuration" unless the folder holds only the remains of an interrupted bootstrap."""
    if (path / IDENTITY).exists():
        identity = read_identity(path)
        what = f"the data folder {path} already holds node {identity.node} of cluster {identity.cluster}"
        raise CorgiError("invalid-configuration", what, hint="start without --bootstrap and --rejoin")
    names = sorted(entry.name for entry in path.iterdir() if entry.name not in _NOT_OURS)
    if RESTORING in names:
        hint = f"run it again; to start without its data, delete {path / RESTORING}"
        raise CorgiError("invalid-configuration", f"a restore into {path} has failed or is unfinished", hint=hint)
    if names == [WAL] and _is_unused_log(path / WAL):
        return
    if names:
        what = f"the data folder {path} is not empty: it contains {names[0]!r}"
        raise CorgiError("invalid-configuration", what, hint="use an empty folder")


def _is_unused_log(folder: Path) -> bool:
    """Return whether the log folder holds at most an unused first segment, as an interrupted bootstrap leaves."""
    names = {entry.name for entry in folder.iterdir() if not entry.name.endswith(UNFINISHED)}
    first = segment_path(folder, 1)
    if names - {first.name}:
        return False
    if first.name in names:
        with first.open("rb") as file:
            file.seek(DATA_FROM)
            return not any(file.read(DATA_FROM))
    return True


def read_identity(path: Path) -> Identity:
    """Read and validate the folder's identity. Raises like ``Folder.open``."""
    try:
        text = (path / IDENTITY).read_bytes()
    except FileNotFoundError:
        if (path / WAL).is_dir() and not _is_unused_log(path / WAL):
            raise CorgiError("log-damaged", f"{IDENTITY} is missing from {path}, which contains a log") from None
        raise CorgiError("data-folder-empty", f"the data folder {path} holds no node") from None
    try:
        fields = json.loads(text)
        version = fields["format"]
        if version not in (FORMAT_OF_FIRST_LEVEL, FORMAT_VERSION, FORMAT_WITH_FOUNDING):
            what = f"{path / IDENTITY} has format {version}; this release supports up to {FORMAT_WITH_FOUNDING}"
            raise CorgiError("unsupported-version", what)
        lists = {key: tuple(fields.get(key, ())) for key in ("gone", "founders", "members")}
        founding = EARLIER_RELEASE
        if version == FORMAT_WITH_FOUNDING:
            founding = _decode_founding(json.dumps(fields["founding"]))
            fields["format"] = _format_of(fields.get("level", levels.FIRST))
        identity = Identity(**{**fields, **lists, "founding": founding})
        if identity.level > levels.NEWEST:
            what = f"{path} is at feature level {identity.level}; this release supports up to {levels.NEWEST}"
            raise CorgiError("unsupported-version", what, hint="run the newer release on this node")
        sound = len(bytes.fromhex(identity.cluster)) == 16 == len(bytes.fromhex(identity.incarnation))
        sound = sound and min(int(identity.node), int(identity.boot), int(identity.groups)) >= 1
        sound = sound and identity.format == _format_of(identity.level) and all(int(node) > 0 for node in identity.gone)
        sound = sound and int(identity.memory_groups) >= 0 and isinstance(identity.memory_lost, str)
    except (msgspec.DecodeError, ValueError, TypeError, KeyError, RecursionError, OverflowError) as error:
        raise CorgiError("log-damaged", f"{path / IDENTITY} is damaged: {error!r}") from error
    if not sound:
        raise CorgiError("log-damaged", f"{path / IDENTITY} is damaged: an id or a count is out of range")
    return identity


def _write(path: Path, identity: Identity) -> None:
    """Durably replace the identity. On OSError the old one is left in place."""
    document = asdict(identity) | {"founding": msgspec.to_builtins(identity.founding)}
    if identity.founding == EARLIER_RELEASE:  # keep it readable by them
        del document["founding"]
    else:
        document["format"] = FORMAT_WITH_FOUNDING
    if not identity.memory_groups:  # keep it readable by releases without memory groups
        document = {key: value for key, value in document.items() if key not in _OF_MEMORY}
    if identity.format == FORMAT_OF_FIRST_LEVEL:
        document = {key: value for key, value in document.items() if key not in _OF_LEVELS}
    content = (json.dumps(document, indent=2) + "\n").encode()
    with_ballast(path / SNAPSHOTS, len(content), lambda: replace_file(path / IDENTITY, content))


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


def _unusable(path: Path, error: OSError) -> CorgiError:
    if error.errno in NO_SPACE:
        return CorgiError("disk-full", f"there is no disk space for the node's files in {path}: {error}")
    return CorgiError("invalid-configuration", f"the data folder {path} cannot be used: {error}")
