"""The node's timer, as the measure of how late the event loop is."""

import asyncio
from unittest import mock

import pytest

from corgi.broker.peers.stalls import Stalls
from corgi.server.runtime.node_timer import NodeTimer


@pytest.mark.parametrize(("advance_s", "late_s"), [(0.001, 0.0), (0.5, 0.5)])
async def test_stall_while_the_node_advances_counts_as_lateness(advance_s: float, late_s: float) -> None:
    node, clock = mock.Mock(), mock.Mock()
    node.detector.stalls = Stalls(0.15)
    node.next_deadline.return_value = 1000.0
    timer = NodeTimer(node, clock, lambda call: call())
    clock.now.return_value = 0.0
    timer._timed(0.0, 0.0)
    clock.now.return_value = advance_s
    timer.arm()
    timer.cancel()
    assert node.detector.stalls.own_total_s == late_s


async def test_timer_is_not_postponed_while_the_node_has_work_due() -> None:
    node, clock = mock.Mock(), mock.Mock()
    node.next_deadline = clock.now
    with mock.patch.object(asyncio.get_running_loop(), "call_later") as call_later:
        timer = NodeTimer(node, clock, lambda call: call())
        for now in (1.0, 1.002, 1.004):  # busy iterations, each of which outlasts the timer's delay
            clock.now.return_value = now
            timer.arm()
    assert call_later.call_count == 1
    assert not call_later.return_value.cancel.called
