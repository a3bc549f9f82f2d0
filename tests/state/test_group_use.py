"""The stored times of consumer groups' last use, the fence against commits, and tables with many groups."""

import pytest
from state_values import TOPIC
from transaction_commands import KEY, begin, checkpoint, code, end, owned

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, GROUPS
from corgi.core.state.commands import encode_feature_level
from corgi.core.state.consumers.consumer_groups import encode_group, fence_key
from corgi.core.state.consumers.cursors import NEW, CheckpointRecord, CursorKey, Cursors, encode_checkpoint

COMMIT = encode_checkpoint(KEY, CheckpointRecord(1, "m", 5), 1)


def at_level(level):
    driver = owned()
    driver.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
    return driver


def append(driver, topic, batch):
    return code(driver.run(CommandKind.DATA, encode_data([(topic, 3, batch)])).error)


@pytest.mark.parametrize(("level", "commit", "is_use"), [(9, True, True), (9, False, False), (8, True, False)])
def test_committed_transaction_counts_as_use(level, commit, is_use):
    driver = at_level(level)
    assert begin(driver, 1, 11, staged=(checkpoint(5, 0),)) == "ok"
    end(driver, 1, commit=commit)
    assert driver.machine.cursors.committed_ms == ({KEY.group: driver.machine.elapsed_ms} if is_use else {})


@pytest.mark.parametrize(("level", "result"), [(9, "unsettled"), (8, "ok")])
def test_deletion_fence_stops_commits_and_transactions(level, result):
    driver = at_level(level)
    assert append(driver, GROUPS, encode_group(fence_key(KEY.group), b"fence", 1)) == "ok"
    assert append(driver, CHECKPOINTS, COMMIT) == result
    assert begin(driver, 1, 11, staged=(checkpoint(6, -1),)) == result


def test_rolled_back_command_is_no_use():
    machine = at_level(9).machine
    machine.recording()
    for topic, batch in ((CHECKPOINTS, COMMIT), (GROUPS, encode_group(KEY.group, b"record", 1))):
        assert not machine.append(batch, topic, 3, 0, len(batch)).error
    assert KEY.group in machine.cursors.committed_ms.keys() & machine.consumer_groups.written_ms.keys()
    machine.roll_back()
    assert machine.cursors.committed_ms == machine.consumer_groups.written_ms == {}


@pytest.mark.parametrize("asked", ["", "a", "bz", "abcdef"])
def test_cursors_of_some_groups(asked):
    cursors = Cursors()
    keys = [CursorKey(name, TOPIC, partition, slice_) for name in "abcdef" for partition in (0, 1) for slice_ in (0, 1)]
    for key in keys:
        cursors.put(key, NEW)
    expected = {(key.group, key.slice): NEW for key in keys if key.group in asked}
    assert cursors.of_groups(set(asked), TOPIC, 0) == expected
