"""Slowness, which is relative to a majority of the nodes."""

import pytest

from corgi.base.cluster.impairments import Cause
from corgi.base.limits import KIB, MIB
from corgi.broker.peers.speed import LASTING_WINDOWS, Speedometer
from corgi.core.paxos.node_messages import Speed

FAST = Speed(sync_us=500, late_percent=0, cpu_percent=10)


def verdict(
    others: list[Speed], *, sync_s: float = 0.0005, late: float = 0.0, cpu: float = 0.1, written: int = 0
) -> Cause | None:
    meter = Speedometer(0.15, 0.0)
    for second in range(1, 7):
        meter.measure(second, late * second, (second, sync_s * second), written * second, cpu)
        cause = meter.slowness(second, others, majority=2)
    return cause


@pytest.mark.parametrize(
    ("others", "own", "cause"),
    [
        ([FAST, FAST], {}, None),
        ([FAST, FAST], {"sync_s": 0.05}, Cause.DISK_SLOW),
        ([FAST, FAST], {"sync_s": 0.01}, None),
        ([FAST, Speed(40_000)], {"sync_s": 0.05}, None),
        ([FAST, Speed(0)], {"sync_s": 0.05}, None),
        ([FAST], {"sync_s": 0.05}, None),
        ([FAST, FAST], {"late": 0.9, "sync_s": 0.05}, Cause.CPU_STARVED),
        ([FAST, FAST], {"late": 0.9, "cpu": 0.3}, None),
        ([FAST, Speed(500, 60, 10)], {"late": 0.9}, None),
    ],
    ids=["equal", "slow-disk", "fast-enough", "two-slow", "one-unknown", "one-away", "starved", "busy", "two-starved"],
)
def test_node_is_slow_only_beside_a_faster_majority(others: list[Speed], own: dict, cause: Cause | None) -> None:
    assert verdict(others, **own) == cause


def test_disk_is_compared_only_with_disks_that_write_as_much() -> None:
    assert verdict([FAST, FAST], sync_s=0.05, written=200 * MIB) is None
    equally_busy = Speed(sync_us=2000, written_kib=200 * MIB // KIB)
    assert verdict([equally_busy, equally_busy], sync_s=0.05, written=200 * MIB) is Cause.DISK_SLOW


def test_one_long_sync_or_stall_is_not_slowness() -> None:
    meter = Speedometer(0.15, 0.0)
    for second in range(1, 30):
        meter.measure(second, 1.0, (1, 1.0), 0, 0.1)
        assert meter.slowness(second, [FAST, FAST], majority=2) is None


def test_sync_time_is_reported_only_while_it_lasts() -> None:
    meter = Speedometer(0.15, 0.0)
    reported = []
    for second in range(1, LASTING_WINDOWS + 1):
        meter.measure(second, 0.0, (second, 0.5 * second), 0, 0.1)
        reported.append(meter.lasting_sync_s)
    assert reported == [0.0] * (LASTING_WINDOWS - 1) + [0.5]
    meter.measure(60.0, 0.0, (LASTING_WINDOWS, 0.5 * LASTING_WINDOWS), 0, 0.1)
    assert meter.lasting_sync_s == 0.0
