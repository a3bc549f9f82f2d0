"""A node's copy of the user directory, which it has whether or not it hosts Paxos group 0.

The copy follows the local replica, if there is one, and accepts newer versions from any peer. Versions come only from
chosen commands, so the higher one always wins. Every host of group 0 sends each change to the other nodes, and peers
compare versions when they connect. The runtime stores the copy in the data folder, so logins work without a majority.

A copy is *current* while its node votes, and is linked to a majority of group 0 that has reported no newer version. Any
other copy may lack a user, a token or a rule, so the node must not refuse anybody permanently.

Invariant: the copy never goes back to an earlier version.
"""

from collections.abc import Callable, Mapping
from math import inf

import msgspec
from msgspec.structs import replace

from corgi.base.auth.directory import EMPTY, Directory, Removal, RuleRecord, TokenRecord, UserRecord
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.service.host import PaxosGroup, ServiceHost, replicas_of
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.messages import PeerMessage
from corgi.core.paxos.node_messages import DirectorySync

Send = Callable[[NodeId, PeerMessage, Buffer], None]


class Update(msgspec.Struct, frozen=True, array_like=True):
    """The difference from version ``since`` to ``bare``, a directory without tables. None deletes an entry.

    If ``since`` is 0, the update is complete. ``rules`` is None if unchanged.
    """

    since: int
    bare: Directory
    users: dict[str, UserRecord | None]
    rules: tuple[RuleRecord, ...] | None
    tokens: dict[bytes, TokenRecord | None]
    removed: dict[str, Removal | None] = {}


_decode_update = msgspec.msgpack.Decoder(Update).decode


class _Awaited:
    """A version that a client waits for, and the peers that have not confirmed it yet."""

    __slots__ = ("done", "peers", "until", "version")

    def __init__(self, version: int, peers: set[NodeId], until: float, done: Callable[[], None]) -> None:
        self.version = version
        self.peers = peers
        self.until = until
        self.done = done


_encode = msgspec.msgpack.Encoder().encode


class DirectoryCopy:
    """Keeps ``directory`` current, and calls ``changed`` after each change."""

    def __init__(self, host: ServiceHost, send: Send, changed: Callable[[], None]) -> None:
        self._host = host
        self._send = send
        self._changed = changed
        self.directory = self._previous = EMPTY
        self.awaited: list[_Awaited] = []
        self._owed: dict[NodeId, set[int]] = {}  # versions that peers want confirmed
        self._reported: dict[NodeId, float] = {}  # each peer's version; infinite while its answer is due

    def is_confirmed(self, votes: Callable[[NodeId], bool]) -> bool:
        """Return whether this node and a linked majority of Paxos group 0 vote, and have no newer version."""
        host, own = self._host, self.directory.version
        replicas = replicas_of(host.groups[0])
        voters = [peer for peer in replicas if host.linked(peer) and votes(peer)]
        agreeing = sum(self._reported.get(peer, 0) <= own for peer in voters) + (host.options.node in replicas)
        return votes(host.options.node) and 2 * agreeing > len(replicas)

    def follow(self, group: PaxosGroup) -> None:
        """Adopt the directory of the local replica of Paxos group 0, if it is newer."""
        if group.is_serving:
            self.adopt(group.machine.directory)

    def restore(self, directory: Directory) -> None:
        """Start from the copy in the data folder."""
        self.directory = directory
        self._changed()

    def adopt(self, directory: Directory) -> None:
        """Adopt a directory if it is newer, and pass it on."""
        if directory.version <= self.directory.version:
            return
        self._previous, self.directory = self.directory, directory
        self._changed()
        meta = self._host.groups[0]
        if meta.is_serving and (others := self._connected() - set(replicas_of(meta))):
            payload = _encode(difference(self._previous, directory))
            for peer in sorted(others):
                self._send(peer, DirectorySync(directory.version), payload)
        for peer, versions in list(self._owed.items()):
            self._confirm(peer, versions)
        self._finish()

    def spread(self, version: int, timeout_s: float, done: Callable[[], None]) -> None:
        """Call ``done`` once this node and its connected peers have ``version``, or after the timeout."""
        peers = self._connected()
        self.awaited.append(_Awaited(version, peers, self._host.clock.now() + timeout_s, done))
        for peer in sorted(peers):
            self._send(peer, DirectorySync(self.directory.version, awaits=version), b"")
        self._finish()

    def advance(self, now: float) -> None:
        """Stop waiting for peers that are late."""
        self._finish(now)

    def peer_connected(self, peer: NodeId) -> None:
        self._owed.pop(peer, None)
        self._reported[peer] = inf if self.directory.version else 0
        if self.directory.version:  # only then is every peer certain to know the message
            self._send(peer, DirectorySync(self.directory.version, asks=True), b"")

    def peer_handlers(self) -> PeerHandlers:
        return {DirectorySync: self.received}

    def received(self, sender: NodeId, message: DirectorySync, payload: memoryview) -> None:
        """Handle a peer's message. Raises CorgiError "malformed-frame"."""
        self._reported[sender] = message.version
        if payload and message.version > self.directory.version:
            self._take(payload)
        own = self.directory.version
        if message.version > own:
            self._send(sender, DirectorySync(own, asks=True), b"")
        elif message.version < own and message.asks:
            base = self._previous if self._previous.version == message.version else EMPTY
            self._send(sender, DirectorySync(own), _encode(difference(base, self.directory)))
        if message.awaits:
            self._confirm(sender, {*self._owed.get(sender, ()), message.awaits})
        for awaited in self.awaited:
            if message.version >= awaited.version:
                awaited.peers.discard(sender)
        self._finish()

    def _take(self, payload: memoryview) -> None:
        try:
            update = _decode_update(payload)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise CorgiError("malformed-frame", f"an update of the user directory is malformed: {error}") from None
        if update.since in (0, self.directory.version):
            self.adopt(updated(self.directory if update.since else EMPTY, update))

    def _confirm(self, peer: NodeId, versions: set[int]) -> None:
        self._owed.pop(peer, None)
        later = {version for version in versions if version > self.directory.version}
        if later:
            self._owed[peer] = later
        if later != versions:
            self._send(peer, DirectorySync(self.directory.version), b"")

    def _finish(self, now: float = float("-inf")) -> None:
        own = self.directory.version
        ready = [one for one in self.awaited if (one.version <= own and not one.peers) or one.until <= now]
        for one in ready:
            self.awaited.remove(one)
        for one in ready:
            one.done()

    def _connected(self) -> set[NodeId]:
        return {peer for peer, connected, _, _ in self._host.peer_status() if connected}


def difference(before: Directory, after: Directory) -> Update:
    """Return the update that leads from one directory to another."""
    rules = None if after.rules is before.rules else after.rules
    bare = replace(after, users={}, rules=(), tokens={}, removed={})
    users, tokens = _changes(before.users, after.users), _changes(before.tokens, after.tokens)
    return Update(before.version, bare, users, rules, tokens, _changes(before.removed, after.removed))


def updated(before: Directory, update: Update) -> Directory:
    """Apply an update. Unchanged tables are shared."""
    rules = before.rules if update.rules is None else update.rules
    users, tokens = _applied(before.users, update.users), _applied(before.tokens, update.tokens)
    removed = _applied(before.removed, update.removed)
    return replace(update.bare, users=users, rules=rules, tokens=tokens, removed=removed)


def _changes[K, V](before: Mapping[K, V], after: Mapping[K, V]) -> dict[K, V | None]:
    if after is before:
        return {}
    changes: dict[K, V | None] = {key: one for key, one in after.items() if before.get(key) != one}
    changes.update({key: None for key in before if key not in after})
    return changes


def _applied[K, V](before: dict[K, V], changes: Mapping[K, V | None]) -> dict[K, V]:
    if not changes:
        return before
    after = dict(before)
    for key, one in changes.items():
        if one is None:
            after.pop(key, None)
        else:
            after[key] = one
    return after
