"""Repairs after a recovery in which the Paxos groups' logs end at different moments."""

import pytest

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import FIRST_USER_TOPIC, TRANSACTIONS
from corgi.broker.transactions.record_format import Phase, TransactionState, encode, key_of
from corgi.core.state.atomic.transaction_records import encode_record
from corgi.core.state.atomic.transaction_rules import encode_transaction_open
from corgi.core.state.commands import encode_partition_open
from corgi.server.backup.realign import end_orphaned_transactions, skip_lost_metadata
from state.state_values import TOPIC, Driver, batch


def repair(function, *drivers: Driver):
    def apply(machine, kind, body) -> None:
        assert not next(one for one in drivers if one.machine is machine).run(kind, body).error

    return function([one.machine for one in drivers], apply)


@pytest.mark.parametrize("version", [1, 2_500])
def test_the_id_of_a_topic_whose_creation_was_lost_is_not_used_again(version: int) -> None:
    meta, other, topic = Driver(group=0), Driver(), FIRST_USER_TOPIC + version - 1
    other.run(CommandKind.PARTITION_OPEN, encode_partition_open(topic, [0], version, {}))
    assert repair(skip_lost_metadata, meta, other) == 1
    assert meta.machine.topics.deleted(topic)
    applied = meta.machine.applied
    assert (repair(skip_lost_metadata, meta, other), meta.machine.applied) == (0, applied)


@pytest.mark.parametrize(
    ("record", "outcome"),
    [
        (None, "aborted"),
        (TransactionState(7, 0, 5, Phase.DONE, committed=True), "committed"),
        (TransactionState(7, 0, 5, Phase.DONE), "aborted"),
        (TransactionState(7, 0, 6, Phase.DONE, committed=True), "aborted"),
        (TransactionState(7, 0, 5, Phase.COMMIT, groups=(3,)), "open"),
    ],
)
def test_open_transaction_ends_as_its_record_specifies(record: TransactionState | None, outcome: str) -> None:
    home, data = Driver(group=0), Driver(3)
    data.run(CommandKind.TRANSACTION_OPEN, encode_transaction_open(7, 0, 5, [(TOPIC, 3)]))
    assert data.append(3, batch(1, 7, 0, 0, attributes=0x10)) == (0, 0)
    if record is not None:
        body = encode_data([(TRANSACTIONS, 0, encode_record(key_of("name"), encode(record), 0))])
        assert not home.run(CommandKind.DATA, body).error
    repair(end_orphaned_transactions, home, data)
    found = data.machine.partitions[TOPIC, 3].transactions
    assert ("open" if found.open else "aborted" if found.hides(7, 0) else "committed") == outcome
