"""Replicated producer names: bounded in number, never part of a transaction, and preserved by snapshots."""

import pytest
from state_values import GROUPS, Driver

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import EVENTS, GroupId
from corgi.base.records import encode_batch
from corgi.core.state.commands import encode_feature_level, guard_producer_at
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.metadata import producer_names
from corgi.core.state.metadata.producer_names import encode_name, key_of
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer


class Names(Driver):
    def __init__(self, level: levels.Level = levels.NEWEST) -> None:
        super().__init__(group=0)
        if level > levels.FIRST:
            self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))

    def tell(self, batch: bytes) -> str:
        """Append the batch and return the error code, or "" on success."""
        [result] = self.run(CommandKind.DATA, encode_data([(EVENTS, 0, batch)])).appends
        return BY_NUMBER[result.error].code if result.error else ""

    def find(self, producer_id: int, epoch: int = 0) -> str:
        return self.machine.producer_names.find(producer_id, epoch)


def test_a_producer_has_a_name_in_each_epoch() -> None:
    names = Names()
    assert names.tell(encode_name(7, 0, "web-3", 0)) == ""
    assert names.tell(encode_name(7, 1, "x" * 200, 0)) == ""
    assert (names.find(7), names.find(7, 1), names.find(8), names.find(-1)) == ("web-3", "x" * 100, "", "")
    assert (names.find(7, 255), names.find(7, 256)) == ("x" * 100, ""), "a name lasts for the following epochs"


def test_names_are_not_stored_below_the_feature_level() -> None:
    names = Names(levels.FIRST)
    assert names.tell(encode_name(7, 0, "web-3", 0)) == ""
    assert names.find(7) == ""


def test_oldest_names_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer_names, "NAMES_MAX", 3)
    names = Names()
    for number in (5, 9, 1, 7, 3):
        names.tell(encode_name(number, 0, f"client-{number}", 0))
    assert [names.find(number) for number in (5, 9, 1, 7, 3)] == ["", "", "client-1", "client-7", "client-3"]
    names.machine.take_appended()
    restorer = Restorer(GroupId(0), GROUPS)
    for kind, chunks in Capture(names.machine).sections():
        restorer.take(kind, b"".join(chunks))
    restorer.finish()
    restored = Machine(GroupId(0), GROUPS)
    restorer.adopt_into(restored)
    assert fingerprint(restored) == fingerprint(names.machine)
    assert list(restored.producer_names.by_producer) == [key_of(number, 0) for number in (1, 7, 3)]


@pytest.mark.parametrize(
    ("batch", "code"),
    [
        (encode_batch([(b"short", b"web-3", (), 0)]), "invalid-argument"),
        (encode_batch([(key_of(7, 0), b"", (), 0)]), "invalid-argument"),
        (encode_batch([(key_of(7, 0), b"x" * 101, (), 0)]), "invalid-argument"),
        (encode_batch([(key_of(7, 0), b"\xff", (), 0)]), "corrupt-batch"),
        (encode_batch([(key_of(7, 0), b"web-3", (), 0)])[:-1] + b"x", "corrupt-batch"),
        (encode_batch([(key_of(7, 0), b"web-3" * 20, (), 0)], codec="gzip"), "corrupt-batch"),
    ],
)
def test_invalid_name_record_is_refused(batch: bytes, code: str) -> None:
    names = Names()
    assert names.tell(batch) == code
    assert names.find(7) == ""


def test_a_name_is_no_part_of_a_transaction() -> None:
    names = Names()
    body = encode_data([(EVENTS, 0, encode_name(7, 0, "web-3", 0))], [guard_producer_at(0, 0)])
    assert BY_NUMBER[names.run(CommandKind.DATA, body).error].code == "invalid-argument"
    assert names.find(7) == ""
