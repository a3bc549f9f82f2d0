"""A settled set records which timed leases are unordered."""

import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.base.records import encode_batch
from corgi.core.state.queues.retry_table import UNORDERED
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement


def settle(queue, **fields):
    record = encode_settlement(SettledKey("app", TOPIC, 0), Settlement(**fields), 0)
    assert queue.code(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, record)])) == "ok"


@pytest.mark.parametrize(("level", "flags"), [(levels.LEASE_FLAGS, UNORDERED), (levels.LEASE_FLAGS - 1, 0)])
def test_flags_last_as_long_as_their_lease(level, flags):
    queue = RestartingDriver(level, queues="true")
    assert queue.code(CommandKind.DATA, encode_data([(TOPIC, 0, encode_batch([(b"k", b"", (), 0)] * 3))])) == "ok"
    settle(queue, leased=((0, 2, 2**50, 1), (2, 3, 2**50, 1)), holder=2**40, lease_flags=((0, UNORDERED),))
    settle(queue, tries=((0, 1, 1),))
    queue.restart()
    assert [tried.flags for tried in queue.machine.settled_set("app", queue.log).tries.values()] == [0, flags, 0]


def test_earlier_levels_store_no_flags():
    key = SettledKey("app", TOPIC, 0)
    plain = Settlement(leased=((0, 1, 2**50, 1),))
    flagged = Settlement(leased=plain.leased, lease_flags=((0, UNORDERED),))
    level = levels.LEASE_FLAGS - 1
    assert encode_settlement(key, flagged, 0, level) == encode_settlement(key, plain, 0, level)
