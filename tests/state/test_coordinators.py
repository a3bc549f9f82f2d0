"""The recorded terms of coordinators, which fence the transfers of earlier ones."""

import msgspec
import pytest
from snapshot_support import joined, restore
from state_values import TOPIC, Driver

from corgi.base import levels
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import NodeId
from corgi.core.state.commands import (
    CoordinatorTerm,
    Owner,
    encode_coordinator_term,
    encode_feature_level,
    encode_owner,
)
from corgi.core.state.consumers.coordinators import kept_in
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.snapshots.snapshot import Capture
from corgi.server.backup.restore import prepare_state
from corgi.server.backup.salvage import _make_sole_replica

HOMES = 4
HOME = kept_in("billing", HOMES)


class Partition(Driver):
    def __init__(self, level: int = levels.FENCED_TRANSFERS) -> None:
        super().__init__(3)
        self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.Level(level)))
        self.epoch = 0

    def code(self, kind: CommandKind, body: bytes) -> str:
        error = self.run(kind, body).error
        return BY_NUMBER[error].code if error else "ok"

    def begin(self, term: CoordinatorTerm) -> str:
        return self.code(CommandKind.COORDINATOR, encode_coordinator_term(term))

    def transfer(self, term: CoordinatorTerm | None) -> str:
        self.epoch += 1
        return self.code(CommandKind.OWNER, encode_owner(Owner("billing", TOPIC, 3, 0, self.epoch, "m", term)))


def term(ballot: int, number: int = 1, home: int = HOME) -> CoordinatorTerm:
    return CoordinatorTerm(HOMES, home, ballot, number)


@pytest.mark.parametrize("earlier", [term(6, 9), term(7, 1)])
def test_earlier_term_is_refused(earlier: CoordinatorTerm) -> None:
    partition = Partition()
    assert [partition.begin(term(7, 2)), partition.begin(term(7, 2))] == ["ok", "ok"]
    assert [partition.transfer(earlier), partition.begin(earlier)] == ["not-leader", "not-leader"]
    assert partition.transfer(term(7, 2)) == "ok"


def test_transfer_records_its_term() -> None:
    partition = Partition()
    assert [partition.transfer(term(8)), partition.transfer(term(7))] == ["ok", "not-leader"]


def test_transfer_without_a_term_is_fenced_by_its_own_home() -> None:
    partition = Partition()
    partition.begin(term(9, home=(HOME + 1) % HOMES))
    assert [partition.transfer(None), partition.begin(term(1)), partition.transfer(None)] == ["ok", "ok", "not-leader"]


def test_older_level_records_nothing() -> None:
    partition = Partition(levels.FENCED_TRANSFERS - 1)
    assert [partition.begin(term(9)), partition.transfer(term(9))] == ["unsupported-version", "ok"]
    assert not partition.machine.cursors.coordinators.by_home
    assert len(msgspec.msgpack.decode(encode_owner(Owner("billing", TOPIC, 3, 0, 1, "m")))) == 6


@pytest.mark.parametrize("body", [b"", b"\xc1", msgspec.msgpack.encode((0, 0, 1, 1))])
def test_malformed_term_is_refused(body: bytes) -> None:
    assert Partition().code(CommandKind.COORDINATOR, body) not in ("ok", "not-leader")


def test_terms_survive_a_snapshot() -> None:
    partition = Partition()
    before = fingerprint(partition.machine)
    partition.begin(term(7))
    partition.machine.take_appended()
    restored = restore(joined(list(Capture(partition.machine).sections())), partition.machine.group)
    assert fingerprint(restored) == fingerprint(partition.machine) != before
    assert restored.cursors.coordinators.is_deposed(term(6))


@pytest.mark.parametrize("restored", [False, True])
def test_new_history_accepts_lower_ballots(restored: bool) -> None:
    partition = Partition()
    partition.begin(term(900))
    if restored:
        prepare_state(partition.machine, [NodeId(1)])
    else:
        _make_sole_replica(partition.machine, NodeId(1), added=False)
    assert [partition.begin(term(1)), partition.transfer(term(1))] == ["ok", "ok"]
