"""A cursor or settled set applies only resets with higher numbers, and frees its number when it is deleted."""

import pytest
from state_values import GROUPS, TOPIC
from transaction_commands import KEY, code, owned

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.broker.consumers.records import StoredReset, encode_record
from corgi.core.state.commands import (
    CoordinatorTerm,
    Owner,
    encode_coordinator_term,
    encode_feature_level,
    encode_owner,
    encode_partition_close,
)
from corgi.core.state.consumers.consumer_groups import StoredGroup, reset_key
from corgi.core.state.consumers.cursors import CheckpointRecord, encode_checkpoint, read_checkpoint
from corgi.core.state.consumers.reset_steps import ResetStep
from corgi.core.state.data_records import data_record
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.queues import settled_sets
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from corgi.server.backup.old_clients import fence_old_clients

SET = SettledKey(*KEY[:3])
TERM = CoordinatorTerm(GROUPS, 0, 1, 1)
each_kind = pytest.mark.parametrize("key", [KEY, SET], ids=["cursor", "set"])


def at_level(level=9):
    driver = owned()
    driver.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
    driver.run(CommandKind.OWNER, encode_owner(Owner(*KEY, 2, "")))
    return driver


def append(driver, *batches, records=()):
    body = encode_data([(CHECKPOINTS, 3, batch) for batch in batches], (), records)
    return code(driver.run(CommandKind.DATA, body).error)


def reset(driver, key, number, offset=1):
    if key is SET:
        batch = encode_settlement(SET, Settlement(reset=offset), 1)
    else:
        batch = encode_checkpoint(KEY, CheckpointRecord(2, "", offset, reset=True), 1)
    named, _ = read_checkpoint(batch)
    return append(driver, batch, records=[data_record(ResetStep(named, number, TERM))])


def position(driver, key):
    return driver.machine.settled.find(SET).floor if key is SET else driver.machine.cursors.get(KEY).offset


@each_kind
def test_only_a_higher_number_applies(key):
    driver = at_level()
    results = [reset(driver, key, number, offset) for number, offset in [(0, 1), (0, 2), (7, 3), (7, 4), (5, 5)]]
    assert results == ["ok", "duplicate", "ok", "duplicate", "duplicate"]
    assert position(driver, key) == 3


@each_kind
def test_number_outlasts_later_progress(key):
    driver = at_level()
    reset(driver, key, 7)
    assert append(driver, encode_checkpoint(KEY, CheckpointRecord(2, "", 4), 1)) == "ok"
    assert append(driver, encode_settlement(SET, Settlement(done=((1, 4),)), 1)) == "ok"
    assert reset(driver, key, 7) == "duplicate"
    assert position(driver, key) == 4


@each_kind
def test_step_needs_level_9(key):
    assert reset(at_level(8), key, 7) == "unsupported-version"


@each_kind
def test_step_of_a_deposed_coordinator_is_refused(key):
    driver = at_level()
    driver.run(CommandKind.COORDINATOR, encode_coordinator_term(CoordinatorTerm(GROUPS, 0, 2, 1)))
    assert reset(driver, key, 7) == "not-leader"


def test_full_partition_refuses_a_step_permanently(monkeypatch):
    monkeypatch.setattr(settled_sets, "SETS_MAX", 0)
    assert reset(at_level(), SET, 7) == "too-many-groups"


@each_kind
def test_snapshot_keeps_the_number(key):
    driver = at_level()
    reset(driver, key, 0)
    restorer = Restorer(3, GROUPS)
    capture = Capture(driver.machine)
    for kind, parts in capture.sections():
        restorer.take(kind, b"".join(parts))
    capture.end()
    restorer.finish()
    restored = Machine(3, GROUPS)
    restorer.adopt_into(restored)
    assert fingerprint(restored) == fingerprint(driver.machine)
    driver.machine = restored
    assert reset(driver, key, 0) == "duplicate"


@each_kind
def test_restore_keeps_the_number_and_an_open_reset(key):
    driver = at_level()
    reset(driver, key, 7)
    record = StoredGroup(7, encode_record(StoredReset(KEY.group, 7, "token", 1000, 1, (), ())))
    driver.machine.consumer_groups.commit({reset_key(KEY.group): record})
    fence_old_clients(driver.machine)
    assert list(driver.machine.consumer_groups.open_resets.values()) == [record]
    assert reset(driver, key, 7) == "duplicate"


def test_deletion_frees_the_number_unless_it_is_rolled_back():
    driver = at_level()
    reset(driver, KEY, 7)
    deletion = encode_checkpoint(KEY, None, 1)
    driver.machine.recording()
    assert not driver.machine.append(deletion, CHECKPOINTS, 3, 0, len(deletion)).error
    assert driver.machine.cursors.reset_numbers == {}
    driver.machine.roll_back()
    assert driver.machine.cursors.reset_numbers == {KEY: 7}
    driver.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [3], 99))
    assert driver.machine.cursors.reset_numbers == {}
