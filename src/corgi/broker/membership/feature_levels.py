"""How a cluster rises to the feature level of a new release, once every member runs it.

1. A node sees for a day that all members know the newest level, or an operator asks for it.
2. It notes the level in its data folder, which older releases refuse from then on, refuses peers that do not know it,
   and tells the others, who do the same.
3. Whoever leads a Paxos group and has heard that all members noted the level puts a record of it into the group's log.

A member that is gone for good is named as gone, and nobody waits for it.

Invariant: the record of a level is proposed only when no member can go back to a release that does not know it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from corgi.base import levels
from corgi.base.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.levels import Level
from corgi.broker.context import NodeContext
from corgi.broker.membership.roster import Roster
from corgi.broker.replication.submitter import Submitter
from corgi.paxos.messages import FeatureLevel
from corgi.state.commands import encode_feature_level

CHECK_S = 1.0
SUBMIT_TIMEOUT_S = 5.0
RESEND_S = 4.0


class FeatureLevels:
    """One node's part in it. ``noted`` is the level in its folder, ``gone`` who is not waited for."""

    def __init__(self, ctx: NodeContext, submitter: Submitter, roster: Roster) -> None:
        self._ctx = ctx
        self._submitter = submitter
        self._roster = roster
        self._knows: dict[NodeId, Level] = {}  # connected peers, and up to which level
        self._noted: dict[NodeId, Level] = {}  # the last word of each peer
        self._wanted = self.noted = ctx.options.level
        self._wanted_gone = self.gone = frozenset(ctx.options.gone)
        self._complete_since = ctx.clock.now()  # all members know the newest level
        self._check_at = 0.0
        self._resend_at = 0.0
        self._proposed: set[GroupId] = set()
        self.note: Callable[[Level, frozenset[NodeId]], None] = lambda level, gone: None  # durable when it returns

    def peer_connected(self, peer: NodeId, version: int) -> None:
        self._knows[peer] = levels.of_peer(version)
        self._noted.pop(peer, None)  # its disk may be another one
        self._send(peer)

    def peer_lost(self, peer: NodeId) -> None:
        self._knows.pop(peer, None)

    def on_feature_level(self, sender: NodeId, message: FeatureLevel) -> None:
        """A peer has noted a level: so does this node."""
        if not levels.FIRST <= message.level <= levels.NEWEST:
            raise CorgiError("malformed-frame", f"feature level {message.level} is not known here")
        if message.founders:
            self._roster.set_founders(message.founders)
        self._noted[sender] = Level(message.level)
        self._check_at = 0.0  # perhaps all have
        self._want(Level(message.level), message.gone)

    def advance(self, now: float) -> None:
        """Do what is due; about once a second."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        if (self._wanted, self._wanted_gone) != (self.noted, self.gone):
            self._rise()
        elif self.noted < levels.NEWEST:
            if self.awaited(()):
                self._complete_since = now
            elif now - self._complete_since >= self._ctx.options.rise_after_s:
                self._want(levels.NEWEST, ())
        if self._all_have_noted():
            self._propose()
        if now >= self._resend_at and any(group.level < self.noted for group in self._ctx.groups):
            self._broadcast()  # somebody may not have heard it

    def _all_have_noted(self) -> bool:
        """As each has told, or as the record in the first group proves: who joins later has the level."""
        reported = (self._noted.get(peer, levels.FIRST) for peer in self._peers(self.gone))
        return self._ctx.meta.level >= self.noted or all(level >= self.noted for level in reported)

    def awaited(self, gone: Iterable[NodeId]) -> list[NodeId]:
        """Members that are not seen to know the newest level, without those that are ``gone``."""
        return [peer for peer in self._peers(gone) if self._knows.get(peer, levels.FIRST) < levels.NEWEST]

    def raise_now(self, gone: tuple[NodeId, ...]) -> Level:
        """An operator asks for the newest level; returns the one noted. Raises CorgiError "unsupported-version" that
        names who is awaited."""
        if self.noted < levels.NEWEST and (awaited := self.awaited(gone)):
            names = ", ".join(map(str, awaited))
            raise CorgiError(
                "unsupported-version",
                f"node {names} runs a release that does not know feature level {levels.NEWEST}, or cannot be reached",
                hint="upgrade or start it; one that never comes back is named with --gone",
            )
        self._want(levels.NEWEST, gone)
        return self.noted

    def gauges(self) -> dict[str, float]:
        """For the status: the level of all groups, the one noted, the newest known, and when the cluster rises by
        itself, if nobody leaves (-1: not before all members know the level)."""
        rises_in_s = -1.0
        if self.noted < levels.NEWEST and not self.awaited(()):
            waited_s = self._ctx.clock.now() - self._complete_since
            rises_in_s = max(0.0, self._ctx.options.rise_after_s - waited_s)
        return {
            "feature_level": float(min(group.level for group in self._ctx.groups)),
            "feature_level_noted": float(self.noted),
            "feature_level_known": float(levels.NEWEST),
            "feature_level_rises_in_s": round(rises_in_s, 1),
        }

    def _peers(self, gone: Iterable[NodeId]) -> list[NodeId]:
        options = self._ctx.options
        return [peer for peer in options.members if peer != options.node and peer not in gone]

    def _want(self, level: Level, gone: Iterable[NodeId]) -> None:
        """Who is gone is told for one level; a higher one begins anew."""
        if level > self._wanted:
            self._wanted, self._wanted_gone = level, frozenset(gone)
        elif level == self._wanted:
            self._wanted_gone |= frozenset(gone)
        self._rise()

    def _rise(self) -> None:
        if (self._wanted, self._wanted_gone) == (self.noted, self.gone):
            return
        try:
            self.note(self._wanted, self._wanted_gone)
        except CorgiError as error:  # the next look tries again
            self._ctx.note("feature-level-not-noted", GroupId(0), error.message)
            return
        self.noted, self.gone = self._wanted, self._wanted_gone
        self._ctx.note("feature-level-noted", GroupId(0), str(self.noted))
        self._broadcast()

    def _broadcast(self) -> None:
        self._resend_at = self._ctx.clock.now() + RESEND_S
        for peer in self._knows:
            self._send(peer)

    def _send(self, peer: NodeId) -> None:
        options = self._ctx.options
        if self._knows[peer] > levels.FIRST and self._knows[peer] >= self.noted:  # else it would reject the message
            self._ctx.network.send(peer, FeatureLevel(self.noted, tuple(sorted(self.gone)), options.first_replicas))

    def _propose(self) -> None:
        """Put the record into the logs of the groups that this node leads."""
        for group in self._ctx.groups:
            if group.machine.level < self.noted and group.replica.leading and group.id not in self._proposed:
                self._proposed.add(group.id)
                self._submitter.submit(
                    group.id,
                    CommandKind.FEATURE_LEVEL,
                    encode_feature_level(self.noted),
                    lambda _, number=group.id: self._proposed.discard(number),  # type: ignore[misc]
                    timeout_s=SUBMIT_TIMEOUT_S,
                    makes_room=True,
                )
