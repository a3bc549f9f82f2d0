"""The OFFLOADED command: what it replaces, and when it is refused."""

import msgspec
import pytest
from state_values import TOPIC

from chunked_log import ChunkedLog
from corgi.base import errors
from corgi.base.batches.objects import CHUNK_AT, object_slot
from corgi.base.cluster.command import CommandKind
from corgi.core.state.partitions.offloading import Offloaded, OwnershipChange, encode_change, encode_offloaded
from corgi.core.state.partitions.store_ownership import Ownership

PREFIX = "cluster/first"


class TieredLog(ChunkedLog):
    def __init__(self, level=5):
        super().__init__(level)
        self.change_leader()
        for number in range(10):
            self.publish(records=2, time_ms=1_000 * number)

    def upload(self, i, stop, serial=1, **changes):
        first, last = self.log.entry(i), self.log.entry(stop - 1)
        batches = TOPIC, 0, first.base_offset, last.end_offset, self.log.bytes_from(i, stop)
        slot = object_slot(self.machine.epoch, serial)
        command = Offloaded(*batches, last.slot, first.max_timestamp, last.max_timestamp, slot, PREFIX)
        return msgspec.structs.replace(command, **changes)

    def commit(self, command):
        return self.run(CommandKind.OFFLOADED, encode_offloaded(command)).error

    def change_owner(self, ownership, **fields):
        return self.run(CommandKind.OWNERSHIP, encode_change(OwnershipChange(ownership, **fields))).error


@pytest.fixture
def tiered():
    return TieredLog()


def test_object_replaces_its_batches_and_keeps_the_size(tiered):
    size, command = tiered.log.bytes, tiered.upload(0, 4)
    assert not tiered.commit(command)
    entry = tiered.log.entry(0)
    assert (entry.slot, entry.base_offset, entry.end_offset, entry.max_timestamp) == (command.slot, 0, 8, 3_000)
    assert (tiered.log.count, tiered.log.bytes, tiered.log.remote_bytes) == (7, size, command.size)


def test_batches_may_be_merged_during_the_upload(tiered):
    command = tiered.upload(0, 6)
    tiered.merge(1, 4)
    assert not tiered.commit(command)
    assert tiered.log.count == 5


def test_chunk_across_the_end_of_the_object_outdates_it(tiered):
    command = tiered.upload(0, 4)
    tiered.merge(2, 6)
    assert tiered.commit(command) == errors.UNSETTLED


def test_trim_during_the_upload_outdates_it(tiered):
    command = tiered.upload(0, 4)
    tiered.trim(2)
    assert tiered.commit(command) == errors.UNSETTLED


def test_object_counts_until_a_trim_passes_its_end(tiered):
    command = tiered.upload(0, 4)
    tiered.commit(command)
    tiered.trim(7)
    assert tiered.log.remote_bytes == command.size
    tiered.trim(8)
    assert tiered.log.remote_bytes == 0


def test_upload_of_an_earlier_leader_is_refused_because_it_may_be_swept(tiered):
    command = tiered.upload(0, 4)
    assert command.slot > tiered.machine.objects.decided_to(tiered.machine.epoch)
    tiered.change_leader()
    assert command.slot <= tiered.machine.objects.decided_to(tiered.machine.epoch)
    assert tiered.commit(command) == errors.UNSETTLED


def test_numbers_are_committed_in_order(tiered):
    late = tiered.upload(4, 8, serial=1)
    assert not tiered.commit(tiered.upload(0, 4, serial=2))
    assert tiered.commit(late) == errors.UNSETTLED


def test_each_object_keeps_the_prefix_of_its_upload(tiered):
    first = tiered.upload(0, 4)
    tiered.commit(first)
    second = tiered.upload(1, 4, serial=2, prefix="cluster/recovered")
    tiered.commit(second)
    assert [tiered.machine.objects.prefix_of(one.slot).name for one in (first, second)] == [PREFIX, "cluster/recovered"]


@pytest.mark.parametrize(
    "changes",
    [{"size": 1}, {"first": 1}, {"end": 7}, {"end": 0}, {"end": 2**40}, {"partition": 99}, {"slot": 5}, {"origin": 0}],
    ids=str,
)
def test_wrong_command_changes_nothing(tiered, changes):
    before = tiered.entries()
    assert tiered.commit(tiered.upload(0, 4, **changes))
    assert (tiered.entries(), tiered.machine.objects.last) == (before, 0)


def test_newest_batch_stays_local(tiered):
    assert tiered.commit(tiered.upload(0, 10)) == errors.UNSETTLED


def test_command_needs_its_feature_level():
    tiered = TieredLog(level=4)
    assert tiered.commit(tiered.upload(0, 4))
    assert tiered.log.remote_bytes == 0


def test_command_of_level_5_has_only_the_fields_of_that_level(tiered):
    assert len(msgspec.msgpack.decode(encode_offloaded(tiered.upload(0, 4)))) == 10
    assert tiered.commit(tiered.upload(0, 4, table_bytes=100)) == errors.INVALID_ARGUMENT
    assert tiered.change_owner(Ownership(1)) == errors.BY_CODE["unsupported-version"].number


def test_table_of_blocks_comes_before_the_chunk():
    tiered = TieredLog(6)
    assert not tiered.commit(tiered.upload(0, 4, table_bytes=100))
    assert tiered.log.entry(0).at == CHUNK_AT + 100


def test_only_one_of_two_changes_of_the_same_claim_applies():
    tiered = TieredLog(6)
    assert not tiered.change_owner(Ownership(1, ("first",)))
    assert tiered.change_owner(Ownership(1, ("second",))) == errors.UNSETTLED
    assert tiered.machine.store.ownership.tokens == ("first",)
    assert tiered.run(CommandKind.OWNERSHIP, b"\xc1").error == errors.INVALID_ARGUMENT


def test_move_and_upload_exclude_each_other():
    tiered = TieredLog(6)
    first, second = tiered.upload(0, 2), tiered.upload(2, 4, serial=2)
    assert not tiered.commit(first)
    assert tiered.change_owner(Ownership(1, location="/new"), last=0) == errors.UNSETTLED
    assert not tiered.change_owner(Ownership(1, location="/new"), last=first.slot)
    assert tiered.commit(second) == errors.UNSETTLED
    assert not tiered.commit(msgspec.structs.replace(second, location="/new"))


def test_declared_losses_outlast_other_changes():
    tiered = TieredLog(6)
    tiered.change_owner(Ownership(1), lost=(object_slot(1, 1),))
    tiered.change_owner(Ownership(2))
    assert tiered.machine.store.lost == {object_slot(1, 1)}
