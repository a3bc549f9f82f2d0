"""The state with which a restored or recovered cluster meets the clients of the old one."""

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.broker.consumers import records as r
from corgi.core.state.consumers.consumer_groups import StoredGroup
from corgi.core.state.consumers.cursors import Cursor, CursorKey
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.server.backup.old_clients import LOST_EPOCHS_MAX, fence_old_clients
from corgi.server.backup.restore import prepare_state
from state.state_values import TOPIC, Driver


def test_old_owner_cannot_commit_after_a_restore() -> None:
    machine, key = Driver(0).machine, CursorKey("app", TOPIC, 0, 0)
    machine.cursors.put(key, Cursor(3, "member", 2, 5))
    prepare_state(machine, [1])
    with pytest.raises(CorgiError, match="consumer-fenced"):
        machine.cursors.move(key, (3, "member"), (8, (), ""), 10, 0)
    assert (machine.cursors.get(key).offset, machine.epoch) == (5, LOST_EPOCHS_MAX)


def test_groups_lose_only_their_members() -> None:
    machine = Driver().machine
    before = {
        "native": r.StoredGroup(4, 7, (r.StoredMember("m", "", "", ("t",), 1, 1),)),
        "classic": r.StoredClassic(
            7, False, "consumer", "range", "m", (r.StoredClassicMember("m", "", "", "", 1, 1, ()),)
        ),
        "settings": r.StoredShare({"share.auto.offset.reset": "earliest"}),
    }
    machine.consumer_groups.commit({name: StoredGroup(1, r.encode_record(one)) for name, one in before.items()})
    fence_old_clients(machine)
    after = {name: r.decode_record(one.body) for name, one in machine.consumer_groups.by_name.items()}
    assert after == before | {
        "native": r.StoredGroup(4, 8, ()),
        "classic": r.StoredClassic(8, True, "consumer", "", "", ()),
    }


def test_restored_queue_waits_for_no_old_worker() -> None:
    machine, key = Driver(0).machine, SettledKey("workers", TOPIC, 0)
    machine.settled.put(key, Settled(Offset(5), workers={"old": 30_000}, cancelled={6: 1}))
    prepare_state(machine, [1])
    assert machine.settled.find(key) == Settled(Offset(5))
