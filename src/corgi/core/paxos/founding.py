"""Founding a cluster exactly once, and finding the cluster that a new disk belongs to (ADR 32). Does no I/O.

A node has no peer links until it has an incarnation, so it cannot vote before. Until then it exchanges its
``FoundingState`` with the other members:

- If a member has an incarnation, the node adopts it. It continues as a founder only if the incarnation lists its disk.
  Otherwise an earlier disk may have voted, so the node starts over as one that lost its disk. It waits instead while
  half of the founders have new disks. They could not recover, and peers would distrust their old disks afterwards,
  although those may only be unmounted.
- If enough members have none, they agree on one by single-decree Paxos. The states are the messages: a node promises
  the highest ballot that it sees, and accepts the proposal of that ballot. Phase 1 needs every member, unless the
  proposer was started with ``--bootstrap``. Phase 2 needs a majority.

Invariants: a state is durable before it is shown. A disk adopts one incarnation. Without ``--bootstrap``, no new
incarnation is proposed while any member's disk has one.
"""

import hashlib
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from corgi.base.cluster.incarnation import (
    EARLIER_RELEASE,
    NO_BALLOT,
    UPGRADED,
    FoundingState,
    Incarnation,
    same_history,
)
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId

RETRY_S = 0.5  # without progress before the lowest node starts a new ballot; each further node waits as long again


class Founding:
    """One node's incarnation, and its part in the founding until it has one.

    ``save`` stores a state durably. If it raises CorgiError, so does the calling method, and nothing has changed.
    ``recovering`` returns whether the disk is new and has not voted yet. ``founders`` are the recorded ones.

    Attributes:
        rejoins: Set once the node must discard its disk and rejoin this incarnation. It then takes no further step.
    """

    def __init__(
        self,
        node: NodeId,
        disk: bytes,
        state: FoundingState = EARLIER_RELEASE,
        save: Callable[[FoundingState], None] = lambda _: None,
        recovering: Callable[[], bool] = lambda: False,
        founders: tuple[NodeId, ...] = (),
    ) -> None:
        self.state = state
        self.rejoins: Incarnation | None = None
        self._node = node
        self._disk = disk.hex()
        self._save = save
        self._recovering = recovering
        self._founders = founders
        self._candidates: dict[NodeId, tuple[str, FoundingState]] = {}  # disk and state of peers that could found
        self._obstacles: dict[NodeId, str] = {}  # why each other peer cannot
        self._answers: dict[NodeId, FoundingState] = {}  # of all peers that answered the last time
        self._quiet_since: float | None = None  # since when a quorum is present and the state has not changed

    @property
    def shown(self) -> FoundingState:
        """The state to send to peers."""
        return replace(self.state, recovering=self._recovering(), founders=self.state.founders or self._founders)

    @property
    def has_quorum(self) -> bool:
        """Whether enough members have answered for a founding, and none with a history."""
        own = self.state
        if own.start == "rejoin" or any(answer.incarnation is not None for answer in self._answers.values()):
            return False
        return 1 + len(self._candidates) >= self._quorum and self.has_tried(own.founders)

    def has_tried(self, peers: Iterable[NodeId]) -> bool:
        return all(peer == self._node or peer in self._candidates or peer in self._obstacles for peer in peers)

    def obstacles(self) -> list[str]:
        """Describe the peers that this node is waiting for, and the remedy if waiting cannot help."""
        obstacles = [f"node {peer} {why}" for peer, why in sorted(self._obstacles.items())]
        if self._has_lost_majority():
            obstacles.append("too few members have the data: bring back their disks, or see corgi cluster recover")
        return obstacles

    def _has_lost_majority(self) -> bool:
        """Return whether a cluster exists, and half of its members have reported new disks. Silence is no evidence."""
        members, new = self.state.founders, self._with_new_disks()
        has_survivor = not new.issuperset(self._answers)
        return has_survivor and self.rejoins is None and 2 * len(new.intersection(members)) >= len(members)

    def _with_new_disks(self) -> set[NodeId]:
        """Return this node, and the peers that have answered without the cluster's data."""
        peers = [peer for peer, other in self._answers.items() if other.incarnation is None or other.recovering]
        return {self._node, *peers}

    def check_link(self, peer: NodeId, theirs: FoundingState) -> None:
        """Raise CorgiError unless the two nodes share a history. "unreachable" means that they soon may."""
        own, other = self.state.incarnation, theirs.incarnation
        if own is None or other is None or self.rejoins is not None:
            raise CorgiError("unreachable", f"node {self._node} has not found its cluster yet")
        if not same_history(own.id, other.id):
            raise CorgiError(
                "wrong-cluster",
                f"nodes {self._node} and {peer} have the same cluster id, but different histories (incarnations "
                f"{own.id or 'of an earlier release'} and {other.id or 'of an earlier release'}); empty the data "
                "folder of the node whose data is not needed",
            )

    def heard(self, peer: NodeId, disk: bytes, theirs: FoundingState, now: float) -> None:
        """Process the state in a peer's handshake."""
        own = self.state
        if self.rejoins is not None:
            return
        if own.incarnation is not None:
            self._complete(own.incarnation, theirs.incarnation)
            self._check_replaced(own.incarnation, theirs.incarnation)
            return
        if theirs.incarnation is not None and self._belongs_to(theirs.incarnation):
            self._store(FoundingState(theirs.incarnation))
        elif why := _mismatch(own, theirs):
            self.missed(peer, why)
        else:
            self._obstacles.pop(peer, None)
            self._candidates[peer] = (disk.hex(), theirs)
            self._follow(theirs)
        self._answers[peer] = theirs
        self.advance(now)

    def missed(self, peer: NodeId, why: str) -> None:
        """Record that a peer cannot take part. ``why`` continues the words "node N"."""
        self._candidates.pop(peer, None)
        self._answers.pop(peer, None)
        self._obstacles[peer] = why

    def acquire(self, upgraded_id: str) -> None:
        """Store the id that a cluster of an earlier release has chosen in its log."""
        if self.state == EARLIER_RELEASE and upgraded_id.startswith(UPGRADED):
            self._store(FoundingState(Incarnation(upgraded_id)))

    def advance(self, now: float) -> None:
        """Start a ballot if one is due, and take the steps that the peers' states allow."""
        if self.state.incarnation is not None or self.rejoins is not None:
            return
        self.rejoins = next(filter(None, map(self._to_rejoin, self._answers.values())), None)
        if self.rejoins is not None:
            return
        if not self.has_quorum:
            self._quiet_since = None
        else:
            if self._quiet_since is None:
                self._quiet_since = now
            rank = sum(peer < self._node for peer in self._candidates)
            if now >= self._quiet_since + RETRY_S * (rank + (self.state.promised != NO_BALLOT)):
                self._store(replace(self.state, promised=(self.state.promised[0] + 1, self._disk)))
        self._propose()
        self._decide()

    @property
    def _quorum(self) -> int:
        return self._majority if self.state.start == "bootstrap" else len(self.state.founders)

    @property
    def _majority(self) -> int:
        return len(self.state.founders) // 2 + 1

    def _follow(self, theirs: FoundingState) -> None:
        """Act as the acceptor: promise the peer's ballot, and accept its proposal unless a higher one is promised."""
        own = self.state
        if theirs.proposal is not None and theirs.accepted >= own.promised:
            own = replace(own, accepted=theirs.accepted, proposal=theirs.proposal)
        self._store(replace(own, promised=max(own.promised, own.accepted, theirs.promised)))

    def _propose(self) -> None:
        """End phase 1 of this node's ballot: propose the highest accepted incarnation, or else a new one."""
        own = self.state
        if own.promised[1] != self._disk or own.accepted == own.promised:
            return
        promises = {peer: one for peer, one in self._candidates.items() if one[1].promised == own.promised}
        promises[self._node] = (self._disk, own)
        if len(promises) < self._quorum:
            return
        proposal = max((state for _, state in promises.values()), key=lambda state: state.accepted).proposal
        if proposal is None:
            disks = tuple(sorted((node, disk) for node, (disk, _) in promises.items()))
            random_id = hashlib.sha256("".join(disk for _, disk in disks).encode()).hexdigest()[:32]
            proposal = Incarnation(random_id, own.founders, disks, own.origin)
        self._store(replace(own, accepted=own.promised, proposal=proposal))

    def _decide(self) -> None:
        own = self.state
        votes = 1 + sum(state.accepted == own.accepted for _, state in self._candidates.values())
        if own.proposal is None or votes < self._majority:
            return
        if self._belongs_to(own.proposal):
            self._store(FoundingState(own.proposal))
        else:
            self.rejoins = own.proposal

    def _belongs_to(self, found: Incarnation) -> bool:
        """Return whether this disk can take part in an incarnation as it is."""
        own = self.state
        listed = dict(found.disks).get(self._node)
        # Disks that are not listed are a minority, so the peers' memory of earlier disks protects a late founder.
        late = own.start == "bootstrap" and listed is None
        alike = (own.founders, own.origin) == (found.founders, found.origin)
        return own.start == "rejoin" or listed == self._disk or (late and alike)

    def _to_rejoin(self, answer: FoundingState) -> Incarnation | None:
        """Return the incarnation in a peer's answer, if this node should give up its disk to rejoin it."""
        found = answer.incarnation
        if found is None or _lacks_backup(self.state, found):
            return None
        founders = found.founders or answer.founders or self.state.founders
        minority = 2 * len(self._with_new_disks().intersection(founders)) < len(founders)
        return found if self._node not in founders or (minority and self.has_tried(self.state.founders)) else None

    def _complete(self, own: Incarnation, other: Incarnation | None) -> None:
        """Learn how the history began. A node that has joined was given only its id."""
        if other is not None and other.id == own.id and not own.founders:
            self._store(replace(self.state, incarnation=other))

    def _check_replaced(self, own: Incarnation, other: Incarnation | None) -> None:
        """Fence this node if ``other`` was recovered from its incarnation. A disk that never voted moves on instead."""
        if other is None or not any(same_history(own.id, replaced) for replaced in other.replaces):
            return
        if self._recovering():
            self.rejoins = other
        else:
            self._store(replace(self.state, fenced=True))

    def _store(self, state: FoundingState) -> None:
        if state != self.state:
            self._save(state)
            self.state, self._quiet_since = state, None


def _lacks_backup(own: FoundingState, found: Incarnation) -> bool:
    """Return whether this node was restored from a backup that the incarnation is known not to start from."""
    return bool(own.origin and found.founders) and found.origin != own.origin


def _mismatch(own: FoundingState, theirs: FoundingState) -> str:
    """Return why a node without an incarnation cannot found a cluster together with a peer, or ""."""
    if theirs.incarnation is not None and _lacks_backup(own, theirs.incarnation):
        return f"belongs to a cluster that was not restored from backup {own.origin}"
    if theirs.incarnation is not None and not theirs.recovering:
        return "has the cluster's data"
    if theirs.incarnation is not None:
        return "has lost its disk too"
    if own.start == "rejoin":
        return "has no data either"
    if theirs.start == "rejoin":
        return "was started with --rejoin, so a cluster existed before"
    if theirs.founders != own.founders:
        return f"lists the members {', '.join(map(str, theirs.founders))}"
    if theirs.origin != own.origin:
        return f"was restored from backup {theirs.origin}" if theirs.origin else "is empty, and was not restored"
    return ""
