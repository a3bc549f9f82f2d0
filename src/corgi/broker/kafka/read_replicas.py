"""The replica from which a consumer with a rack reads (KIP-392, ADR 53).

The leader sends the consumer to a replica whose node has that label, is healthy, and has caught up. That replica sends
it back once it can no longer tell that it is current. Every replica serves only applied, and therefore chosen, data,
so these decisions affect latency and cost but not correctness.

The two nodes may disagree, and a client may ignore them, so no node sends a consumer away twice in REDIRECT_APART_S.
"""

from collections import OrderedDict
from collections.abc import Collection, Hashable

from corgi.base.ids import GroupId, NodeId
lazy from corgi.broker.node.node import Node

# A route is a node id, or one of these.
HERE = 0
LEADERLESS = -1  # this follower has no leader to name: it serves what it has, and then answers with an error

ROUTE_VALID_S = 0.25
LAG_MAX_S = 2.0
REDIRECT_APART_S = 10.0
REFUSAL_APART_S = 1.0  # the same without a majority; it keeps a client that stays from spinning
REDIRECTS_MAX = 100_000  # within that time; further consumers stay where they are for now


class _Lag:
    """Whether a replica took longer than LAG_MAX_S to reach a slot that was seen to be chosen.

    It is observed only when consumers fetch. So only an observation of a missing slot is evidence of lag, and the time
    until the next observation is not.

    Attributes:
        is_late: The slot that it is now expected to reach is overdue.
        was_late: So was the previous one, or there was none, and it has not been seen with all slots since.
    """

    __slots__ = ("_target", "_waiting_since", "is_late", "was_late")

    def __init__(self) -> None:
        self._target = -1
        self._waiting_since = float("-inf")
        self.is_late = self.was_late = True

    def observe(self, reached: int, chosen: int, now: float) -> None:
        if reached < self._target:
            self.is_late = now - self._waiting_since > LAG_MAX_S
            return
        self.was_late = self.is_late and reached < chosen
        self.is_late = False
        self._target = chosen
        self._waiting_since = now


class _Recent:
    """The readers that were sent away in the last ``period_s``."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._times: OrderedDict[Hashable, float] = OrderedDict()

    def add(self, reader: Hashable, now: float) -> bool:
        """Return False, and change nothing, if the reader is among them or there are too many."""
        times = self._times
        while times and next(iter(times.values())) <= now - self._period_s:
            times.popitem(last=False)
        if reader in times or len(times) >= REDIRECTS_MAX:
            return False
        times[reader] = now
        return True


class ReadReplicas:
    """This node's decisions, as a leader and as a follower."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lags: dict[tuple[GroupId, NodeId], _Lag] = {}
        self._redirected = _Recent(REDIRECT_APART_S)
        self._refused = _Recent(REFUSAL_APART_S)

    def route(self, group: GroupId, rack: str, reachable: Collection[NodeId]) -> int:
        """Return where a consumer in ``rack`` should read a hosted Paxos group. It has addresses for ``reachable``."""
        options, replica = self._node.options, self._node.groups[group].replica
        if options.labels.get(options.node) == rack:
            return HERE if replica.leading else self._route_as_follower(group)
        if not replica.leading:
            return HERE
        near = [peer for peer in replica.replicas if options.labels.get(peer) == rack and peer in reachable]
        able = [peer for peer in near if self._can_serve(peer, group)]
        return able[group % len(able)] if able else HERE

    def may_redirect(self, reader: Hashable) -> bool:
        """Return whether the reader of a partition may be sent to another replica now. If so, record that it was."""
        return self._send_away(self._redirected, reader)

    def may_refuse(self, reader: Hashable) -> bool:
        """Like ``may_redirect``, for a node without a majority. It cannot serve a reader that stays or returns."""
        return self._send_away(self._refused, reader)

    def _send_away(self, recent: _Recent, reader: Hashable) -> bool:
        is_allowed = recent.add(reader, self._node.clock.now())
        if is_allowed:
            self._node.count("fetch_redirects")
        return is_allowed

    def _can_serve(self, peer: NodeId, group: GroupId) -> bool:
        node, detector = self._node, self._node.detector
        if not detector.linked(peer) or not node.election.progress.is_fit(peer):
            return False
        view = detector.peers[peer]
        lead = view.leads.get(group)
        if lead is None or not detector.fresh(lead.quorum_age_ms) or view.unfit or group in view.lacking:
            return False
        lag = self._observe(group, peer, lead.prefix, node.groups[group].replica.prefix)
        return not (lag.is_late or lag.was_late)

    def _route_as_follower(self, group: GroupId) -> int:
        node, detector = self._node, self._node.detector
        hosted = node.groups[group]
        leader = hosted.replica.leader
        if not hosted.is_serving or not detector.fresh(detector.leader_age_of(hosted.replica)):
            return LEADERLESS
        if leader not in detector.peers:  # this node is taking over
            return HERE
        lead = detector.peers[leader].leads.get(group)
        chosen = max(hosted.replica.prefix, 0 if lead is None else lead.prefix)
        lag = self._observe(group, node.options.node, hosted.machine.applied, chosen)
        return leader if lag.is_late or node.election.progress.is_impaired else HERE

    def _observe(self, group: GroupId, replica: NodeId, reached: int, chosen: int) -> _Lag:
        lag = self._lags.setdefault((group, replica), _Lag())
        lag.observe(reached, chosen, self._node.clock.now())
        return lag
