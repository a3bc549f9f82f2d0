"""A settled set records which timed leases are from before its keys became ordered."""

import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC

from corgi.base import levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.base.queue_controls import ControlChange
from corgi.base.records import encode_batch
from corgi.state.settlement_records import SettledKey, Settlement, encode_settlement


def settle(queue, **fields):
    record = encode_settlement(SettledKey("app", TOPIC, 0), Settlement(**fields), 0)
    assert queue.code(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, record)])) == "ok"


@pytest.mark.parametrize(("level", "end"), [(levels.UNORDERED_LEASES, 2), (levels.UNORDERED_LEASES - 1, 0)])
def test_unordered_end_lasts_until_a_reset(level, end):
    queue = RestartingDriver(level, queues="true")
    assert queue.code(CommandKind.DATA, encode_data([(TOPIC, 0, encode_batch([(b"k", b"", (), 0)] * 3))])) == "ok"
    settle(queue, controls=ControlChange(key_concurrency=2))
    settle(queue, leased=((0, 2, 2**50, 1),), holder=2**40)
    settle(queue, controls=ControlChange(key_concurrency=1))
    queue.restart()
    assert queue.machine.settled_set("app", queue.log).unordered_end == end
    settle(queue, reset=0)
    assert queue.machine.settled_set("app", queue.log).unordered_end == 0
