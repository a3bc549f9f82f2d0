"""The lag of this node: the bytes of chosen values that it lacks, and the seconds that they need at the current rate.

A node cannot know the size of what it has missed. So each peer adds that up from the prefixes in this node's
heartbeats, and reports it with the rate of its link. The link may not be the limit. So the node also times each
*pass*, in which it gains as many bytes as it lacked at the start. A slow pass gives its own rate. During a pass, the
lag is at least as long as the pass has taken, until half of it is done.

The rate of a link without a queue is only a lower bound: the link between two followers may never have carried a value.
So the rate at which the node is gaining values counts instead, if it is higher.

After a start, or a loss of contact with all peers, no rate is sure until a pass has ended.

The status, the probes, the stop checks and the choice of leaders all use this one figure.
"""

from math import inf
from typing import NamedTuple

from corgi.base.ids import NodeId
from corgi.broker.links.link import QUEUE_S
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.peers.failure_detector import FailureDetector, PeerView

COUNT_S = 0.25  # between two counts for one peer
SLOW_PASS_S = 1.0  # a shorter pass says nothing about the rate
REPORT_S = 1.0  # for how long a report counts
GAIN_S = 0.5  # the rate of gain is that of the last one or two such periods
UNKNOWN = -1


class _Versions(NamedTuple):
    """The versions of two nodes' heartbeat entries. A count stays valid while neither changes."""

    own: int
    peer: int


class _Count(NamedTuple):
    """The bytes that a peer lacked when they were last counted."""

    at: float
    versions: _Versions
    lag_bytes: int


class _PassStart(NamedTuple):
    """The start of a pass, which ends once ``Lag.chosen_bytes`` has grown by ``lag_bytes``, or no lag is left."""

    at: float
    lag_bytes: int
    chosen_bytes: int


class _Sample(NamedTuple):
    """``Lag.chosen_bytes`` at the start of a period of GAIN_S."""

    at: float
    chosen_bytes: int


class Lag:
    """This node's lag, and the counts that it reports to its peers.

    Attributes:
        bytes: The largest lag in the peers' recent reports.
        seconds: The longest estimate of the time to catch up.
        chosen_bytes: The total size of the values that this process has seen chosen.
    """

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self.bytes = 0
        self.seconds = 0.0
        self.chosen_bytes = 0
        self._counts: dict[NodeId, _Count] = {}
        self._pass = _PassStart(at=0.0, lag_bytes=0, chosen_bytes=0)
        self._own_bytes_per_s = inf  # the rate of the last pass, if that was slow
        self._has_passed = False
        self._refreshed_at = ctx.clock.now()
        self._older_sample = _Sample(at=self._refreshed_at, chosen_bytes=0)
        self._newer_sample = self._older_sample
        self._cut_off_at: float | None = None  # when contact was last missing, until a later pass has ended
        self._is_in_doubt = False

    @property
    def is_known(self) -> bool:
        """Whether the figure is good enough for a stop check."""
        return self.has_started and not self._is_in_doubt

    @property
    def has_started(self) -> bool:
        """Whether the first pass has ended, or no peer is connected."""
        links = self._ctx.network
        return self._has_passed or not any(links.to(peer).is_connected for peer in self._detector.neighbours)

    def bytes_of(self, peer: NodeId, view: PeerView, own_version: int, now: float) -> int:
        """Return the bytes that a peer lacks, or UNKNOWN. ``own_version`` is that of this node's heartbeat entries."""
        if not view.has_heartbeat:
            self._counts.pop(peer, None)
            return UNKNOWN
        versions = _Versions(own=own_version, peer=view.version)
        count = self._counts.get(peer)
        if count is None or (versions != count.versions and now >= count.at + COUNT_S):
            count = _Count(at=now, versions=versions, lag_bytes=self._count(view))
            self._counts[peer] = count
        return count.lag_bytes

    def _count(self, view: PeerView) -> int:
        groups = self._ctx.groups
        size = 0
        for number, lead in view.leads.items():
            if lead.prefix and not lead.learner and 0 <= number < len(groups):
                prefix = groups[number].replica.learner.prefix
                if lead.prefix < prefix:
                    size += groups[number].slots.bytes_between(lead.prefix + 1, prefix)
        return size

    def refresh(self, now: float) -> None:
        """Renew the figure from the latest reports."""
        has_report = self._read_reports(now)
        gained_bytes = self.chosen_bytes - self._pass.chosen_bytes
        if not self.bytes or gained_bytes >= self._pass.lag_bytes:
            if has_report:
                self._confirm_pass()
            self._start_pass(now, gained_bytes)
        else:
            left_per_gained = min(self.bytes / max(gained_bytes, 1), 1.0)
            self.seconds = max(self.seconds, (now - self._pass.at) * left_per_gained)
        if self.bytes:
            self.seconds = max(self.seconds, self.bytes / self._own_bytes_per_s)
        self._check_contact(now)

    def _read_reports(self, now: float) -> bool:
        """Set the figure to the worst of the recent reports, and return whether there is one."""
        self.bytes = 0
        self.seconds = 0.0
        has_report = False
        gain_per_s = self._gain_per_s(now)
        for view in self._detector.neighbours.values():
            flow = view.flow
            if flow is None or flow.lag_bytes == UNKNOWN or now >= view.heartbeat_at + REPORT_S:
                continue
            has_report = True
            has_queue = flow.backlog_ms > 1000 * (QUEUE_S + view.trip_s)
            bytes_per_s: float = max(flow.bytes_per_s, 1)
            if not has_queue:
                bytes_per_s = max(bytes_per_s, gain_per_s)
            self.bytes = max(self.bytes, flow.lag_bytes)
            self.seconds = max(self.seconds, flow.lag_bytes / bytes_per_s)
        return has_report

    def _confirm_pass(self) -> None:
        """Trust the figure, because a pass has ended while a peer was reporting."""
        if self._pass.lag_bytes or not self.bytes:  # otherwise the lag has only just been reported
            self._has_passed = True
        if self._cut_off_at is not None and self._pass.at > self._cut_off_at + 2 * COUNT_S:
            self._cut_off_at = None  # earlier counts may be from before the loss of contact

    def _start_pass(self, now: float, gained_bytes: int) -> None:
        """Start the next pass, and keep the rate of the last one if it was slow."""
        elapsed_s = now - self._pass.at
        if self.bytes and self._pass.lag_bytes and elapsed_s >= SLOW_PASS_S:
            self._own_bytes_per_s = gained_bytes / elapsed_s
        else:
            self._own_bytes_per_s = inf
        self._pass = _PassStart(at=now, lag_bytes=self.bytes, chosen_bytes=self.chosen_bytes)

    def _gain_per_s(self, now: float) -> float:
        """Return the rate at which values have recently been chosen here."""
        if now >= self._newer_sample.at + GAIN_S:
            self._older_sample = self._newer_sample
            self._newer_sample = _Sample(at=now, chosen_bytes=self.chosen_bytes)
        since = self._older_sample
        return (self.chosen_bytes - since.chosen_bytes) / max(now - since.at, GAIN_S)

    def _check_contact(self, now: float) -> None:
        """Doubt the figure while no peer is heard, and afterwards while the node is behind, until a pass has ended."""
        views = self._detector.neighbours.values()
        heard = [view for view in views if view.connected and now - view.heard_at <= view.patience_s]
        if views and self._has_passed and all(view.steady_since > self._refreshed_at for view in heard):
            self._cut_off_at = now
        self._refreshed_at = now
        if self._cut_off_at is None or not views:
            self._is_in_doubt = False
        else:
            is_behind = self.bytes > 0 or any(map(self._is_behind, heard))
            self._is_in_doubt = not heard or (is_behind and any(view.flow for view in heard))

    def _is_behind(self, view: PeerView) -> bool:
        groups = self._ctx.groups
        shared = [(groups[number], lead) for number, lead in view.leads.items() if 0 <= number < len(groups)]
        return any(group.is_serving and lead.prefix > group.replica.prefix for group, lead in shared)

    def gauges(self) -> dict[str, float]:
        self.refresh(self._ctx.clock.now())
        return {
            "replica_lag_bytes": float(self.bytes),
            "replica_lag_s": self.seconds,
            "replica_lag_unknown": float(not self.is_known),
        }
