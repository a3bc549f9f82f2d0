"""Raising the cluster's feature level once every member runs a new release.

1. A node sees for a day that all members support the newest level, or an operator requests it. Nothing is served below
   SERVED (``replication/gate``), so that level needs no day: it is enough that all members are connected.
2. It records the level in its data folder, which older releases then refuse to open. It refuses peers that do not
   support the level, and notifies the others, which do the same.
3. Once all members have recorded the level, each Paxos group's leader appends a record of it to the group's log.
4. A cluster that was founded without an incarnation id records a random one in `__meta`, and each node stores it.

Step 3 also runs for a level below the newest, which nodes of an older release may have started. The operator can name a
permanently lost member as gone, so that it is not awaited for this level.

A new cluster starts at step 3, since bootstrapping records the newest level. It does not wait for a founding member
that has never connected: step 2 already refuses that member if it runs an older release.

Invariant: a level's record is proposed only when no member can go back to a release that does not support it.
"""

from collections.abc import Callable, Iterable

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.cluster.incarnation import UPGRADED
from corgi.base.errors import CorgiError
from corgi.base.ids import META, GroupId, NodeId
from corgi.base.levels import Level
from corgi.broker.membership.roster import Roster
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.node_messages import FeatureLevel
from corgi.core.state.commands import encode_feature_level
from corgi.core.state.metadata.nodes import encode_changes, incarnation_change

CHECK_S = 1.0
SUBMIT_TIMEOUT_S = 5.0
RESEND_S = 4.0


class FeatureLevels:
    """``noted`` is the level recorded in this node's folder. ``gone`` are the members that it does not wait for."""

    def __init__(
        self, ctx: NodeContext, submitter: Submitter, roster: Roster, has_met: Callable[[NodeId], bool]
    ) -> None:
        self._ctx = ctx
        self._submitter = submitter
        self._roster = roster
        self._has_met = has_met  # whether the peer has ever connected, also before a restart
        self._knows: dict[NodeId, Level] = {}  # the highest level that each connected peer supports
        self._noted: dict[NodeId, Level] = {}  # the level that each peer last reported as recorded
        self._wanted = ctx.options.level
        self._wanted_gone = self.gone = frozenset(ctx.options.gone)
        self._complete_since = ctx.clock.now()  # since when all members support the newest level
        self._check_at = 0.0
        self._resend_at = 0.0
        self._watch = ctx.changes.watch()
        self._proposed: set[GroupId] = set()
        self.note: Callable[[Level, frozenset[NodeId]], None] = lambda level, gone: None  # writes the folder durably
        self.acquired: Callable[[str], None] = lambda _: None  # stores the incarnation id of an upgraded cluster

    @property
    def noted(self) -> Level:
        return self._ctx.recorded_level

    @property
    def founding(self) -> bool:
        """Whether this node belongs to a new cluster whose groups do not all serve yet."""
        return self._ctx.options.level == levels.NEWEST and self._has_gated_group()

    def _has_gated_group(self) -> bool:
        return any(group.is_serving and group.is_gated for group in self._older_groups())

    def _older_groups(self) -> list[Group]:
        """Return the groups whose state on this node is below the recorded level."""
        return self._watch.select(lambda group: group.machine.level < self.noted)

    def peer_connected(self, peer: NodeId, version: int) -> None:
        self._knows[peer] = levels.of_peer(version)
        self._noted.pop(peer, None)  # it may have a different disk now
        self._send(peer)

    def peer_lost(self, peer: NodeId) -> None:
        self._knows.pop(peer, None)

    def peer_handlers(self) -> PeerHandlers:
        return {FeatureLevel: lambda sender, m, _: self.on_feature_level(sender, m)}

    def on_feature_level(self, sender: NodeId, message: FeatureLevel) -> None:
        """Adopt the level that a peer has recorded."""
        if not levels.FIRST <= message.level <= levels.NEWEST:
            raise CorgiError("malformed-frame", f"this node does not support feature level {message.level}")
        if message.founders:
            self._roster.set_founders(message.founders)
        self._noted[sender] = Level(message.level)
        self._check_at = 0.0  # all members may have recorded it now
        self._want(Level(message.level), message.gone)
        self._ctx.has_heard_level = True

    def advance(self, now: float) -> None:
        """Take the next step, about once a second, or with every heartbeat while a group does not serve."""
        if now < self._check_at and not self._submitter.gate.waiting:
            return
        self._check_at = now if self.noted < levels.SERVED or self._has_gated_group() else now + CHECK_S
        if (self._wanted, self._wanted_gone) != (self.noted, self.gone):
            self._record_level()
        elif self.noted < levels.NEWEST:
            if self.noted < levels.SERVED and self._knows.keys() >= set(self._peers(())):
                self._want(levels.SERVED, ())
            if self.awaited(()):
                self._complete_since = now
            elif now - self._complete_since >= self._ctx.options.rise_after_s:
                self._want(levels.NEWEST, ())
        self._propose(self.noted if self._all_reported_level() else self._ctx.meta.level)
        if now >= self._resend_at and any(group.reached_level < self.noted for group in self._older_groups()):
            self._broadcast()  # a peer may have missed it
        if self._ctx.options.cluster_incarnation == "" and self._ctx.meta.level >= levels.SERVED:
            self._acquire_incarnation()

    def _acquire_incarnation(self) -> None:
        ctx = self._ctx
        if recorded := ctx.meta.nodes.view.incarnation:
            try:
                self.acquired(recorded)
            except CorgiError as error:  # retried by the next ``advance``
                ctx.note("incarnation-not-stored", META_GROUP, error.message)
        elif ctx.groups[META_GROUP].replica.leading:
            change = incarnation_change(f"{UPGRADED}{ctx.random.getrandbits(128):032x}")
            body = encode_data([(META, 0, encode_changes([change], ctx.wall_ms()))])
            self._submitter.submit(
                META_GROUP, CommandKind.DATA, body, lambda _: None, timeout_s=CHECK_S, frees_space=True
            )

    def _all_reported_level(self) -> bool:
        """Return whether all members have reported the level, or group 0 already has it. Later joiners adopt it."""
        awaited = filter(self._has_met, self._peers(self.gone)) if self.founding else self._peers(self.gone)
        reported = (self._noted.get(peer, levels.FIRST) for peer in awaited)
        return self._ctx.meta.level >= self.noted or all(level >= self.noted for level in reported)

    def awaited(self, gone: Iterable[NodeId]) -> list[NodeId]:
        """Return the members not known to support the newest level, except those that are ``gone``."""
        return [peer for peer in self._peers(gone) if self._knows.get(peer, levels.FIRST) < levels.NEWEST]

    def raise_now(self, gone: tuple[NodeId, ...]) -> Level:
        """Raise the cluster to the newest level at an operator's request. Return the recorded level.

        Raises CorgiError "unsupported-version", naming the members that are still awaited, or "timeout".
        """
        if self.noted < levels.NEWEST and (awaited := self.awaited(gone)):
            names = ", ".join(map(str, awaited))
            raise CorgiError(
                "unsupported-version",
                f"node {names} runs a release that does not support feature level {levels.NEWEST}, or is unreachable: "
                "upgrade or start it, or name it with --gone if it is permanently lost",
            )
        self._want(levels.NEWEST, gone)
        if self.noted < levels.NEWEST:
            raise CorgiError(
                "timeout",
                "the node cannot record the feature level, because its disk is full or does not respond",
                hint="it keeps trying; `corgi status` shows the state of the disk",
            )
        return self.noted

    def gauges(self) -> dict[str, float]:
        """Return the lowest level of any group, the recorded level, the newest supported one, and the time to go.

        The time until the automatic raise is -1 unless all members support the newest level.
        """
        rises_in_s = -1.0
        if self.noted < levels.NEWEST and not self.awaited(()):
            waited_s = self._ctx.clock.now() - self._complete_since
            rises_in_s = max(0.0, self._ctx.options.rise_after_s - waited_s)
        return {
            "feature_level": float(min(group.reached_level for group in self._ctx.groups)),
            "feature_level_noted": float(self.noted),
            "feature_level_known": float(levels.NEWEST),
            "feature_level_rises_in_s": round(rises_in_s, 1),
        }

    def _peers(self, gone: Iterable[NodeId]) -> list[NodeId]:
        options = self._ctx.options
        return [peer for peer in options.members if peer != options.node and peer not in gone]

    def _want(self, level: Level, gone: Iterable[NodeId]) -> None:
        """Aim for a level. The list of gone members applies to one level; a higher level starts a new list."""
        if level > self._wanted:
            self._wanted, self._wanted_gone = level, frozenset(gone)
        elif level == self._wanted:
            self._wanted_gone |= frozenset(gone)
        self._record_level()

    def _record_level(self) -> None:
        if (self._wanted, self._wanted_gone) == (self.noted, self.gone):
            return
        try:
            self.note(self._wanted, self._wanted_gone)
        except CorgiError as error:  # retried by the next ``advance``
            self._ctx.note("feature-level-not-noted", GroupId(0), error.message)
            return
        self._ctx.recorded_level, self.gone = self._wanted, self._wanted_gone
        self._watch.reset()
        self._ctx.note("feature-level-noted", GroupId(0), str(self.noted))
        self._broadcast()

    def _broadcast(self) -> None:
        self._resend_at = self._ctx.clock.now() + RESEND_S
        for peer in self._knows:
            self._send(peer)

    def _send(self, peer: NodeId) -> None:
        options = self._ctx.options
        if self._knows[peer] >= self.noted:  # else it would reject the message
            self._ctx.network.send(peer, FeatureLevel(self.noted, tuple(sorted(self.gone)), options.first_replicas))

    def _propose(self, level: Level) -> None:
        """Submit the level's record in each group that this node leads."""
        for group in self._older_groups():
            if group.replica.leading and group.machine.level < level and group.id not in self._proposed:
                self._proposed.add(group.id)
                self._submitter.submit(
                    group.id,
                    CommandKind.FEATURE_LEVEL,
                    encode_feature_level(level),
                    lambda _, number=group.id: self._proposed.discard(number),  # type: ignore[misc]
                    timeout_s=SUBMIT_TIMEOUT_S,
                    frees_space=True,
                )
