"""TRIM_SETTLED and RECLAIM delete only what every declared consumer group has settled."""

import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch
from transaction_commands import PID, begin

from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.core.state.commands import encode_log_start, encode_partition_open
from corgi.core.state.partitions.reclaim import Rewrite, SettledByAll, encode_reclaim
from corgi.core.state.queues.settled import PIECE, Settled, settle
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement


class Partition(RestartingDriver):
    """Four batches of two messages, and the consumer groups "a" and "b"."""

    def __init__(self, level: int = levels.SETTLED_CLEANUP) -> None:
        super().__init__(level, cleanup="settled", cleanup_groups="a,b")
        for _ in range(4):
            self.append(0, batch(2))

    def settle(self, groups: str, *done: tuple[int, int]) -> None:
        for group in groups:
            record = encode_settlement(SettledKey(group, TOPIC, 0), Settlement(done), 0)
            assert self.code(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, record)])) == "ok"

    def trim(self, offset: int) -> int:
        assert self.code(CommandKind.TRIM_SETTLED, encode_log_start([(TOPIC, 9, 1), (TOPIC, 0, offset)])) == "ok"
        return self.log.start

    def reclaim(self, *rewrites: tuple[int, int, bytes]) -> str:
        body = encode_reclaim(TOPIC, 0, self.log.cleaned.commands, [Rewrite(*one) for one in rewrites])
        return self.code(CommandKind.RECLAIM, body)


def test_trim_stops_at_the_slowest_group() -> None:
    partition = Partition()
    partition.settle("a", (0, 6))
    assert partition.trim(8) == 0
    partition.settle("b", (0, 4), (5, 8))
    partition.machine.take_appended()
    assert [partition.trim(offset) for offset in (2, 8, 1)] == [2, 4, 4]
    assert partition.machine.take_appended() == [partition.log]
    assert partition.machine.take_dropped()


def test_open_transaction_holds_back_deletion() -> None:
    partition = Partition()
    begin(partition, 1, 0)
    partition.append(0, batch(2, PID, 0, 0, attributes=ATTRIBUTE_TRANSACTIONAL))
    partition.append(0, batch(2))
    partition.settle("ab", (0, 12))
    assert (partition.reclaim((8, 0b11, b"")), partition.trim(12)) == ("invalid-argument", 8)


def test_reclaim_removes_only_what_all_groups_have_settled() -> None:
    partition, rewrites = Partition(), [(2, 0b11, b""), (4, 0b01, batch(2))]
    partition.settle("a", (2, 5))
    assert [partition.reclaim(*rewrites), partition.reclaim((0, 0, batch(2)))] == ["unsettled", "ok"]
    partition.settle("b", (2, 4))
    assert partition.reclaim(*rewrites) == "unsettled"
    partition.settle("b", (4, 6))
    partition.machine.take_dropped()
    assert (partition.reclaim(*rewrites), partition.machine.stored) == ("ok", 1)
    assert ([base for base, _ in partition.batches()], partition.log.cleaned[:2]) == ([0, 4, 6], (2, 5))
    assert partition.machine.take_dropped()
    assert (partition.reclaim(), partition.log.cleaned[:2]) == ("ok", (3, 5))


@pytest.mark.parametrize(
    ("rewrites", "result"),
    [
        ([(6, 0b11, b"")], "invalid-argument"),
        ([(2, 0b11, b""), (2, 0b11, b"")], "invalid-argument"),
        ([(3, 0b11, b"")], "unsettled"),
        ([(2, 0b01, b"")], "corrupt-batch"),
        ([(2, 0b01, batch(1))], "corrupt-batch"),
    ],
)
def test_invalid_reclaim_changes_nothing(rewrites: list[tuple[int, int, bytes]], result: str) -> None:
    partition = Partition()
    partition.settle("ab", (0, 8))
    assert (partition.reclaim((0, 0b11, b""), *rewrites), partition.log.count) == (result, 4)


def test_outdated_or_malformed_reclaim_is_refused() -> None:
    partition, body = Partition(), encode_reclaim(TOPIC, 0, 0, [Rewrite(0, 0b11, b"")])
    partition.settle("ab", (0, 8))
    for wrong in (body + b"\0", *[body[:size] for size in range(len(body))]):
        assert partition.code(CommandKind.RECLAIM, wrong) == "invalid-argument"
    assert partition.code(CommandKind.TRIM_SETTLED, b"?") == "invalid-argument"
    partition.trim(2)
    assert [partition.code(CommandKind.RECLAIM, body) for _ in range(2)] == ["ok", "unsettled"]
    assert partition.code(CommandKind.RECLAIM, encode_reclaim(TOPIC, 9, 0, [])) == "unsettled"
    partition.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0], 2, {}))
    assert (partition.reclaim((2, 0, batch(2))), partition.trim(8)) == ("unsettled", 2)


def test_settled_cleanup_needs_its_level() -> None:
    partition = Partition(levels.SETTLED_CLEANUP - 1)
    assert partition.reclaim() == "unsupported-version"
    assert partition.code(CommandKind.TRIM_SETTLED, encode_log_start([])) == "unsupported-version"


def test_common_bits_match_each_set_across_pieces() -> None:
    done = [((0, PIECE - 3), (PIECE - 1, PIECE + 2)), ((0, PIECE + 1), (PIECE + 2, PIECE + 5))]
    sets = [settle(Settled(), Settlement(one), 2 * PIECE) for one in done]
    common = SettledByAll(sets)
    for first in range(PIECE - 6, PIECE + 3):
        for count in (1, 3, 9):
            expected = sum(all(one.has(first + at) for one in sets) << at for at in range(count))
            assert common.bits(first, count) == expected
