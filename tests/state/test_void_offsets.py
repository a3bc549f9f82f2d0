"""The settled sets of a topic with queues under random transactions, compared with a naive model."""

from random import Random

import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC
from transaction_commands import begin, code, end

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.base.records import encode_batch, restamped
from corgi.core.state.atomic import queue_transaction_snapshot, transaction_rules
from corgi.core.state.atomic.transaction_rules import Acknowledgement, encode_transaction_open
from corgi.core.state.commands import encode_log_start, encode_partition_close
from corgi.core.state.queues.settled import PIECE
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_sections import SectionKind
from effort import cases


class Queue(RestartingDriver):
    """Partition 0, with the open transactions of several producers."""

    def __init__(self, level=levels.NEWEST):
        super().__init__(level, queues="true")
        self.sequences = {}
        self.numbers = {}
        self.open = {}  # the offsets of each producer's transaction

    def publish(self, count, producer=None):
        batch = encode_batch([(b"k", b"", (), 0)] * count)
        first = self.log.end
        if producer is not None:
            if producer not in self.open:
                self.numbers[producer] = self.numbers.get(producer, 0) + 1
                assert begin(self, self.numbers[producer], 0, pid=producer) == "ok"
            sequence = self.sequences.get(producer, 0)
            self.sequences[producer] = sequence + count
            batch = bytes(restamped(batch, producer, 0, sequence, transactional=True))
            self.open.setdefault(producer, set()).update(range(first, first + count))
        assert self.code(CommandKind.DATA, encode_data([(TOPIC, 0, batch)])) == "ok"
        return set(range(first, first + count))

    def decide(self, producer, *, commit):
        assert end(self, self.numbers[producer], commit=commit, pid=producer) == "ok"
        return self.open.pop(producer)

    def settle(self, group, **fields):
        record = encode_settlement(SettledKey(group, TOPIC, 0), Settlement(**fields), 0)
        return self.code(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, record)]))

    def acknowledge(self, producer, *offsets, group="app", resets=-1):
        jobs = [Acknowledgement(group, TOPIC, 0, offset, resets) for offset in offsets]
        return code(self.run(CommandKind.TRANSACTION_OPEN, encode_transaction_open(producer, 0, 1, [], (), jobs)).error)

    def waiting(self, group):
        return set(self.machine.visible_set(group, self.log).open_in(self.log.start, self.log.end))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(12)))
def test_each_group_waits_for_exactly_its_committed_jobs(seed, monkeypatch):
    monkeypatch.setattr(queue_transaction_snapshot, "BOUNDS_MAX", 2)
    chance, queue = Random(seed), Queue()
    committed, done = set(), {"app": set(), "late": set(), "never": set()}
    for step in range(80):
        action = chance.choice(("plain", "write", "write", "decide", "decide", "settle", "reset", "trim", "restart"))
        group = "late" if step > 40 and chance.random() < 0.5 else "app"
        if action == "plain":
            committed |= queue.publish(chance.randint(1, 3))
        elif action == "write":
            queue.publish(chance.randint(1, 3), chance.randint(1, 3))
        elif action == "decide" and queue.open:
            commit = chance.random() < 0.5
            offsets = queue.decide(chance.choice(sorted(queue.open)), commit=commit)
            committed |= offsets if commit else set()
        elif action == "settle" and committed:
            offset = chance.choice(sorted(committed))
            assert queue.settle(group, done=((offset, offset + 1),)) == "ok"
            done[group].add(offset)
        elif action == "reset":
            start = chance.choice((0, queue.log.end))
            assert queue.settle(group, reset=start) == "ok"
            done[group] = {offset for offset in committed if offset < start}
        elif action == "trim":
            queue.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, queue.log.start + 2)]))
        elif action == "restart":
            queue.restart()
        stored = {offset for offset in committed if offset >= queue.log.start}
        assert {name: queue.waiting(name) for name in done} == {name: stored - done[name] for name in done}


@pytest.mark.long
def test_void_offsets_span_pieces_and_end_with_retention(monkeypatch):
    monkeypatch.setattr(queue_transaction_snapshot, "PIECES_MAX", 1)
    queue = Queue()
    kept = queue.publish(1)
    for _ in range(3):
        queue.publish(PIECE - 7, producer=1)
    queue.decide(1, commit=False)
    queue.restart()
    assert queue.waiting("app") == kept
    queue.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, queue.log.end)]))
    queue.publish(1, producer=1)
    queue.decide(1, commit=True)
    assert len(queue.machine.queue_transactions.void[TOPIC, 0].pieces) == 1
    queue.run(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [0], 2))
    assert not queue.machine.queue_transactions.void


def test_lower_level_has_no_new_state():
    queue = Queue(levels.QUEUE_TRANSACTIONS - 1)
    queue.publish(1, producer=1)
    queue.decide(1, commit=False)
    assert SectionKind.QUEUE_TRANSACTIONS not in dict(Capture(queue.machine).sections())


@pytest.fixture
def queue():
    queue = Queue()
    queue.publish(3)
    queue.settle("app", done=((0, 1),))
    return queue


def test_refused_acknowledgements(queue, monkeypatch):
    monkeypatch.setattr(transaction_rules, "CHECKPOINTS_MAX", 1)
    assert queue.acknowledge(1, 0) == "checkpoint-moved"
    assert queue.acknowledge(1, 3) == "offset-out-of-range"
    assert queue.acknowledge(1, 1, resets=1) == "consumer-fenced"
    assert queue.acknowledge(1, 1, group="unknown") == "consumer-fenced"
    assert queue.acknowledge(1, 1, 2) == "invalid-argument"
    assert not queue.machine.transactions.running
    assert not queue.machine.queue_transactions.staged


@pytest.mark.parametrize("commit", [True, False])
def test_staged_acknowledgement_excludes_other_results_until_its_end(queue, commit):
    assert [queue.acknowledge(1, 1), queue.acknowledge(1, 1)] == ["ok", "ok"]
    queue.restart()
    assert queue.machine.queue_transactions.acknowledged_partitions() == {(TOPIC, 0)}
    assert queue.acknowledge(2, 1) == "transaction-in-progress"
    assert queue.settle("app", done=((1, 2),), once=True) == "transaction-in-progress"
    assert queue.settle("app", done=((2, 3),), once=True) == "ok"
    assert end(queue, 1, commit=commit, pid=1) == "ok"
    assert queue.machine.queue_transactions.acknowledged_partitions() == set()
    assert queue.acknowledge(2, 1) == ("checkpoint-moved" if commit else "ok")
