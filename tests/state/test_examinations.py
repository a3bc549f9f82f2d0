"""The examinations with which a leader applies a filter to a settled set, also across snapshots."""

import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.base.jobs.settlements import Cause
from corgi.base.records import encode_batch
from corgi.core.state.queues.settled import PIECE
from corgi.core.state.queues.settlement_records import Examination, SettledKey, Settlement, encode_settlement


class FilteredQueue(RestartingDriver):
    def __init__(self, messages, level=levels.NEWEST):
        super().__init__(level, queues="true")
        batch = encode_batch([(b"k", b"", (), 0)] * min(messages, 10_000))
        while self.log.end < messages:
            assert self.code(CommandKind.DATA, encode_data([(TOPIC, 0, batch)])) == "ok"

    @property
    def progress(self):
        return self.machine.settled_set("app", self.log)

    def settle(self, **fields):
        record = encode_settlement(SettledKey("app", TOPIC, 0), Settlement(**fields), 0)
        return self.code(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, record)]))

    def examine(self, first, end, left_out=(), versions_ahead=0):
        bitmap = sum(1 << offset - first for offset in left_out).to_bytes(8, "little")
        return self.settle(examination=Examination(first, end, bitmap, self.log.version + versions_ahead))

    def waiting(self, first=0, end=6):
        return list(self.progress.open_in(first, end))


def test_a_snapshot_keeps_the_jobs_around_a_reopened_one():
    queue = FilteredQueue(6)
    assert [queue.settle(done=((1, 2),)), queue.settle(reopened=(1,))] == ["ok", "ok"]
    queue.restart()
    assert queue.waiting() == [0, 1, 2, 3, 4, 5]


def test_a_snapshot_keeps_the_examined_offset_and_the_choice_of_the_start():
    queue = FilteredQueue(6)
    assert queue.examine(0, 5, [1, 4]) == "ok"
    assert queue.settle(done=((0, 1),), cause=Cause.LIMITS) == "ok"
    queue.restart()
    assert (queue.waiting(), queue.progress.examined) == ([2, 3, 5], 5)
    assert [queue.settle(start=3), queue.settle(start=6)] == ["ok", "ok"]
    assert queue.waiting() == [3, 5]


def test_an_examination_spans_two_pieces():
    queue = FilteredQueue(PIECE + 3)
    assert queue.settle(start=PIECE - 2) == "ok"
    assert queue.examine(PIECE - 2, PIECE + 3, [PIECE + 1]) == "ok"
    queue.restart()
    assert queue.waiting(0, PIECE + 3) == [PIECE - 2, PIECE - 1, PIECE, PIECE + 2]


def test_an_examination_from_before_a_reset_is_refused():
    queue = FilteredQueue(6)
    assert [queue.examine(0, 3, [1]), queue.settle(reset=0)] == ["ok", "ok"]
    assert queue.examine(3, 6, [4]) == "checkpoint-moved"
    assert (queue.waiting(), queue.progress.examined) == ([0, 1, 2, 3, 4, 5], 0)


def test_a_first_examination_from_before_a_reset_is_refused():
    queue = FilteredQueue(6)
    examination = Examination(0, 6, b"", queue.log.version)
    assert [queue.settle(done=((1, 2),)), queue.settle(reset=0)] == ["ok", "ok"]
    assert queue.settle(examination=examination, resets=0) == "checkpoint-moved"
    assert queue.settle(examination=examination, resets=1) == "ok"


@pytest.mark.parametrize(
    ("examination", "code"),
    [
        ((0, 6, [1], 1), "checkpoint-moved"),  # by another filter
        ((0, 6, [2]), "checkpoint-moved"),  # of a message that waits for a retry
        ((0, 7), "invalid-argument"),
        ((0, 3, [4]), "invalid-argument"),
    ],
)
def test_a_refused_examination_changes_nothing(examination, code):
    queue = FilteredQueue(6)
    assert queue.settle(tries=((2, 5_000, 1),)) == "ok"
    before = queue.progress
    assert (queue.examine(*examination), queue.progress) == (code, before)


def test_level_6_ignores_an_examination():
    queue = FilteredQueue(6, levels.FILTERS - 1)
    assert queue.examine(0, 6, [1]) == "ok"
    assert (queue.waiting(), queue.progress.examined, queue.progress.unstarted) == ([0, 1, 2, 3, 4, 5], 0, False)
