"""The load of each Paxos group: its leader measures it, and reports changes to all nodes.

Traffic is the smoothed rate of bytes written to the group's log. Size is the bytes that are live on the leader's disk.
Each also has a peak, which covers the last one to two days, so that it is constant under a daily cycle. A new leader
continues from the figures that it last received.

Invariants: no figure is written to a log. Nothing is sent while the figures do not change.
"""

import math
from collections.abc import Callable

from msgspec.structs import astuple

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import GROUPS_MAX
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.node_messages import GroupLoad, LoadReport

SAMPLES = 30  # per smoothing time
PEAK_WINDOW = 300  # in smoothing times: 25 hours by default
WARM_UP_SAMPLES = 3
CHANGE = 0.03  # a smaller relative change is not reported
TRAFFIC_STEPS = 64  # figures are multiples of the minimum imbalance divided by these: 16 KiB/s and 1 MiB by default
BYTES_STEPS = 1024
NO_LOAD = GroupLoad()


class Gauge:
    """One figure of one group: its ``value`` and ``peak``, and the highest value of the current window."""

    __slots__ = ("_recent", "peak", "value")

    def __init__(self) -> None:
        self.value = self.peak = self._recent = 0.0

    def set(self, value: float) -> None:
        self.value = value
        self.peak = max(self.peak, value)
        self._recent = max(self._recent, value)

    def smooth(self, value: float, smoothing_times: float) -> None:
        """Add a sample that covers this many smoothing times to an exponential moving average."""
        self.set(value + (self.value - value) * math.exp(-smoothing_times))

    def adopt(self, value: float, peak: float) -> None:
        """Continue from another node's figures."""
        self.set(value)
        self.peak = peak

    def end_window(self) -> None:
        """Forget the values before the window that ends now."""
        self.peak, self._recent = self._recent, self.value


class _Meter:
    __slots__ = ("size", "traffic", "written_bytes")

    def __init__(self) -> None:
        self.traffic = Gauge()
        self.size = Gauge()
        self.written_bytes = 0  # the group's counter at the last sample


class GroupLoads:
    """The latest load of every group. ``counting`` returns whether the local slot tables are still incomplete."""

    def __init__(self, ctx: NodeContext, counting: Callable[[], bool]) -> None:
        self._ctx = ctx
        self._counting = counting
        self._loads: dict[GroupId, GroupLoad] = {}
        self._meters: dict[GroupId, _Meter] = {}
        self._led: set[GroupId] = set()  # at the last sample
        self._sample_s = ctx.options.load_smoothing_s / SAMPLES
        self._started_at = self._sampled_at = self._window_at = ctx.clock.now()

    def of(self, group: GroupId) -> GroupLoad:
        """Return a group's load, wherever it is hosted. Figures that are tiny or not known yet are 0."""
        return self._loads.get(group, NO_LOAD)

    @property
    def is_known(self) -> bool:
        """Whether any group has had a load that is worth reporting."""
        return bool(self._loads)

    def is_warming_up(self, now: float) -> bool:
        """Return whether this node has started so recently that figures which matter may be missing."""
        if now - self._started_at >= WARM_UP_SAMPLES * self._sample_s:
            return False
        return sum(group.slots.live_bytes for group in self._ctx.groups) >= self._ctx.options.imbalance_bytes_min

    def advance(self, now: float) -> None:
        """Measure the groups that this node leads if a sample is due, and report the changes."""
        ctx, elapsed_s = self._ctx, now - self._sampled_at
        if elapsed_s < self._sample_s:
            return
        self._sampled_at = now
        if now - self._window_at >= PEAK_WINDOW * ctx.options.load_smoothing_s:
            self._window_at = now
            for meter in self._meters.values():
                meter.traffic.end_window()
                meter.size.end_window()
        led = {group.id: self._measure(group, elapsed_s) for group in ctx.groups if group.replica.leading}
        news = {group: load for group, load in led.items() if self._is_news(group, load)}
        self._led = set(led)
        self._loads.update(news)
        if news:
            for peer in ctx.options.members:
                if peer != ctx.options.node:
                    ctx.network.send(peer, LoadReport(news))

    def peer_connected(self, peer: NodeId) -> None:
        """Send the reports that the peer may have missed."""
        if led := {group: self._loads[group] for group in sorted(self._led & self._loads.keys())}:
            self._ctx.network.send(peer, LoadReport(led))

    def peer_handlers(self) -> PeerHandlers:
        return {LoadReport: self._on_report}

    def _on_report(self, _sender: NodeId, message: LoadReport, _payload: memoryview) -> None:
        groups = self._ctx.groups
        for group, load in message.loads.items():
            leading = 0 <= group < len(groups) and groups[group].replica.leading
            if 0 <= group < GROUPS_MAX and not (leading and group in self._led):
                self._led.discard(group)
                self._loads[group] = load
                meter = self._meters.setdefault(group, _Meter())
                meter.traffic.adopt(load.traffic, load.peak_traffic)
                meter.size.adopt(load.bytes, load.peak_bytes)

    def _measure(self, group: Group, elapsed_s: float) -> GroupLoad:
        options = self._ctx.options
        meter = self._meters.setdefault(group.id, _Meter())
        written_bytes = group.written_bytes - meter.written_bytes
        meter.written_bytes = group.written_bytes
        if group.id in self._led:  # otherwise it was led here for only a part of the interval
            meter.traffic.smooth(written_bytes / elapsed_s, elapsed_s / options.load_smoothing_s)
        incomplete = group.slots.missing or self._counting()
        meter.size.set(max(group.slots.live_bytes, meter.size.value if incomplete else 0))
        traffic_step = options.imbalance_traffic_min / TRAFFIC_STEPS
        bytes_step = options.imbalance_bytes_min / BYTES_STEPS
        return GroupLoad(
            _rounded(meter.traffic.value, traffic_step),
            _rounded(meter.size.value, bytes_step),
            _rounded(meter.traffic.peak, traffic_step),
            _rounded(meter.size.peak, bytes_step),
        )

    def _is_news(self, group: GroupId, load: GroupLoad) -> bool:
        """Return whether a load must be reported. A new leader repeats it, for nodes that missed the last report."""
        if group not in self._led and load != NO_LOAD:
            return True
        if load == self.of(group):
            return False
        pairs = zip(astuple(self.of(group)), astuple(load), strict=True)
        return any(abs(new - old) > CHANGE * old for old, new in pairs)


def _rounded(value: float, step: float) -> int:
    return int(value // step * step)
