"""This node's heartbeat entries, one for each hosted Paxos group, and which groups are at rest (ADR 52).

A group is *at rest* while it has a working leader, nothing in flight, and the same ballot as in the entries of all
prompt peers. Its entry cannot change then, and it has no timers, so heartbeats skip it. Any change of its replica makes
it *active* again (``Host.active``), and a change of the prompt peers makes all groups active.

The table's version rises with each change. A peer says which version it has, and is sent only the later changes.
Versions start at a random number, so that those of an earlier process are never taken for this one's.

Invariant: after ``refresh``, the entry of every hosted group describes it (``forgotten``).
"""

from collections.abc import Sequence

from corgi.base.ids import GroupId, NodeId, Slot, ballot_node
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.peers.failure_detector import FailureDetector, PeerView
from corgi.broker.recovery.unsynced_votes import MemoryDoubt
from corgi.core.paxos.leader_view import UNHEARD
from corgi.core.paxos.node_messages import Lead


class LeadTable:
    """The attributes are those of the last ``refresh``.

    Attributes:
        all_led: Every hosted group has a live leader.
        prompt: See ``FailureDetector.prompt_peers``.
    """

    def __init__(
        self, ctx: NodeContext, detector: FailureDetector, local_groups: LocalGroups, memory_doubt: MemoryDoubt
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._local_groups = local_groups
        self._memory_doubt = memory_doubt
        self.version = (ctx.random.getrandbits(30) + 1) << 32
        self.all_led = False
        self._entries: dict[GroupId, tuple[int, Lead]] = {}  # with the version of each, in the order of their changes
        self._complete_from = self.version  # an earlier version may have entries that were removed since
        self._hosted: Sequence[Group] = ()
        self.prompt: dict[NodeId, PeerView] = {}
        self._is_reserved = False  # some groups may not show their prefix

    def refresh(self, now: float) -> None:
        """Renew the entries of the active groups, and let those rest that can."""
        ctx = self._ctx
        prompt = self._detector.prompt_peers(now)
        was_reserved, self._is_reserved = self._is_reserved, self._memory_doubt.reserved
        if self._local_groups.here is not self._hosted:
            self._start_again()
        elif prompt != self.prompt or was_reserved or self._is_reserved:
            self.activate_all()
        self.prompt = prompt
        self.all_led = True
        version = self.version + 1
        for number in sorted(ctx.active):
            group = ctx.groups[number]
            if group.is_absent:
                if group.replica.takeover.at is None:
                    ctx.active.discard(number)
                continue
            lead = self._describe(group)
            known = self._entries.get(number)
            if known is None or known[1] != lead:
                self._entries.pop(number, None)
                self._entries[number] = (version, lead)
                self.version = version
            if lead.quorum_age_ms:
                self.all_led &= self._detector.fresh(lead.quorum_age_ms)
            elif self._can_rest(group):
                ctx.active.discard(number)

    def activate_all(self) -> None:
        self._ctx.active.update(self._entries)

    def changes(self, known: int) -> tuple[int, tuple[Lead, ...]]:
        """Return the entries for a peer that has version ``known``, and the version that they amend, or 0."""
        if known == self.version:
            return known, ()
        if not self._complete_from <= known < self.version:
            return 0, tuple([self._entries[number][1] for number in sorted(self._entries)])
        changed = []
        for version, lead in reversed(self._entries.values()):
            if version <= known:
                break
            changed.append(lead)
        return known, tuple(changed)

    def forgotten(self) -> list[GroupId]:
        """Return the groups that rest although they should not, just after a ``refresh``. Only tests call this."""
        resting = [group for group in self._local_groups.here if group.id not in self._ctx.active]
        return [group.id for group in resting if not (self._can_rest(group) and self._is_current(group))]

    def _is_current(self, group: Group) -> bool:
        return group.id in self._entries and self._entries[group.id][1] == self._describe(group)

    def _start_again(self) -> None:
        """Describe all groups again, because the hosted ones have changed."""
        self._hosted = self._local_groups.here
        self._entries.clear()
        self.version += 1
        self._complete_from = self.version
        self._ctx.active.update([group.id for group in self._hosted])

    def _describe(self, group: Group) -> Lead:
        """Describe the group's leadership as seen here. A majority within the suspicion time has the age 0."""
        replica, detector = group.replica, self._detector
        prefix = replica.learner.prefix
        if self._is_reserved and not self._memory_doubt.may_share(group.id):
            prefix = Slot(0)
        ballot = replica.view.ballot
        if replica.proposer.candidate is not None and replica.proposer.renewing:
            return Lead(group.id, ballot, Slot(0), 0)  # still leading, but reports no prefix in the old ballot
        leader = ballot_node(ballot)
        leads = replica.proposer.tenure is not None and leader == detector.me
        if leads:
            is_young = 1 + len(self.prompt.keys() & replica.members.bit) >= replica.members.majority
        else:
            entry = self.prompt[leader].leads.get(group.id) if leader in self.prompt else None
            is_young = entry is not None and entry.ballot == ballot and not entry.quorum_age_ms
        age_ms = 0
        if not is_young:
            age_ms = detector.leader_age_of(replica) if ballot else -1
        if 0 < age_ms < 1000 * detector.suspicion_s:
            age_ms = 0
        return Lead(group.id, ballot, prefix, age_ms, not (leads or group.is_serving))

    def _can_rest(self, group: Group) -> bool:
        """Return whether neither ``Replica.tick`` nor an unchanged entry from a prompt peer would do anything."""
        replica = group.replica
        view, learner, proposer = replica.view, replica.learner, replica.proposer
        has_timers = proposer.candidate is not None or replica.takeover.at is not None or learner.known > learner.prefix
        if has_timers or not group.is_serving:
            return False
        if proposer.tenure is not None:
            has_majority = 1 + len(self.prompt.keys() & replica.members.bit) >= replica.members.majority
            if not (has_majority and proposer.is_idle()):
                return False
        elif view.heard_at == UNHEARD or view.leader not in self.prompt:
            return False
        for peer, peer_view in self.prompt.items():
            entry = peer_view.leads.get(group.id)
            if peer == view.leader and (entry is None or entry.quorum_age_ms):
                return False
            if entry is not None and (entry.ballot != view.ballot or entry.prefix > learner.prefix):
                return False
        return True
