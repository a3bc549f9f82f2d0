"""Fencing the clients of the history that a restore or a recovery replaces (ADR 32).

Kafka clients, and the SDK before release 0.4.0, know no incarnations. They reconnect with their old positions, which
may be past the end of a partition whose offsets are then used again.
"""

from msgspec.structs import replace

from corgi.base.cluster.incarnation import LOST_EPOCHS_MAX
from corgi.base.ids import LeaderEpoch
from corgi.broker.consumers.records import StoredClassic, StoredGroup, StoredRoster, decode_record, encode_record
from corgi.core.state.machine import Machine


def fence_old_clients(machine: Machine) -> None:
    """Skip the leader epochs that were lost, and remove all members of consumer groups.

    A consumer that sees a higher leader epoch asks where its own has ended, and so finds the truncation (KIP-320). A
    removed member cannot commit. It joins again, and starts at the committed offsets.
    """
    machine.epoch = LeaderEpoch(machine.epoch + LOST_EPOCHS_MAX)
    for key, cursor in list(machine.cursors.items()):
        if cursor.member:
            machine.cursors.put(key, cursor._replace(owner_epoch=cursor.owner_epoch + 1, member=""))
    machine.restart_idle_times()
    groups = machine.consumer_groups.by_name
    machine.consumer_groups.commit({name: one._replace(body=_emptied(one.body)) for name, one in groups.items()})


def _emptied(body: bytes) -> bytes:
    record = decode_record(body)
    if isinstance(record, StoredGroup):
        return encode_record(replace(record, epoch=record.epoch + 1, members=()))
    if isinstance(record, StoredClassic):
        return encode_record(StoredClassic(record.generation + 1, True, record.protocol_type, "", "", ()))
    if isinstance(record, StoredRoster):
        return encode_record(replace(record, members=()))
    return body
