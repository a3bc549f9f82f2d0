"""``cleanup=settled`` on three nodes: settled messages are deleted, and unsettled ones keep their offsets."""

import random
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from corgi.base import errors, levels
from corgi.base.batches.batch import ATTRIBUTE_CONTROL, parse_header
from corgi.base.cluster.command import CommandKind, encode_append, encode_data
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import CHECKPOINTS, GroupId, NodeId, Offset, Slot, TopicId
from corgi.base.records import decode_batch, encode_batch, restamped
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.topics.reclaim_pass import without_settled
from corgi.core.state.atomic.transaction_rules import encode_marker, encode_transaction_open
from corgi.core.state.commands import encode_log_start
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.settings import check_compatible, check_level, check_settings
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.reclaim import Rewrite, encode_reclaim
from corgi.core.state.queues.settled import PIECE, ranges_of
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from corgi.wire.messages import AlterTopic, DeleteTopic
from effort import cases
from memory_cluster import Cluster

pytestmark = pytest.mark.long


TOPIC = TopicId(16)
GROUP = GroupId(0)
SETTLED = {"queues": "true", "cleanup": "settled", "cleanup_groups": "a"}
ROUNDS_S = 3.5  # enough for a pass, and for the one that moves batches afterwards


class ReclaimingCluster(Cluster):
    def __init__(self, **config: str) -> None:
        super().__init__(nodes=3, groups=1, rise_after_s=0.5)
        self.wait(2.0)
        self.create_topic("t", 1, SETTLED | config, run_s=0.3)

    def wait(self, seconds: float = ROUNDS_S) -> None:
        self.run(seconds, step=0.025)

    def reply_to(self, message: Any) -> Any:
        return self.request(message, run_s=0.3, step=0.025)

    def command(self, kind: CommandKind, body: bytes) -> str:
        outcomes: list[Outcome] = []
        self.nodes[self.leader()].submit(GROUP, kind, body, outcomes.append, timeout_s=5.0)
        while not outcomes:
            self.run(0.001, step=0.001)
        return BY_NUMBER[outcomes[0].error].code if outcomes[0].error else ""

    def batch(self, count: int, first: int | None = None, size: int = 0, **options: Any) -> bytes:
        """Return a batch whose keys are the offsets that its records will get."""
        first = self.partition_log().end if first is None else first
        now_ms = self.clock.wall_ms()
        return encode_batch([(b"%d" % n, bytes(size), (), now_ms) for n in range(first, first + count)], **options)

    def publish(self, *counts: int, **options: Any) -> None:
        for count in counts:
            assert not self.command(CommandKind.DATA, encode_append(TOPIC, 0, self.batch(count, **options)))

    def settlement(self, group: str, done: Iterable[int] = (), **fields: Any) -> bytes:
        settlement = Settlement(ranges_of(done), **fields)
        return encode_settlement(SettledKey(group, TOPIC, 0), settlement, self.clock.wall_ms())

    def ack(self, group: str, done: Iterable[int] = (), **fields: Any) -> str:
        return self.command(CommandKind.DATA, encode_append(CHECKPOINTS, 0, self.settlement(group, done, **fields)))

    def machine(self, member: NodeId | None = None) -> Machine:
        return self.nodes[member or self.leader()].groups[GROUP].machine

    def partition_log(self, member: NodeId | None = None) -> PartitionLog:
        return self.machine(member).partitions[TOPIC, 0]

    def stored(self) -> list[int]:
        """Return the readable offsets, after checking that all replicas agree and each record is at its offset."""
        self.wait(0.1)
        for _ in range(20):  # the followers learn of the last command with the next heartbeat
            if len({self.machine(member).applied for member in self.nodes}) > 1:
                self.wait(0.01)
        assert len({fingerprint(self.machine(member)) for member in self.nodes}) == 1
        log, offsets = self.partition_log(), []
        for entry in map(log.entry, range(log.count)):
            value = self.read_value(self.nodes[self.leader()], GROUP, entry.slot)
            batch = bytes(value[entry.at : entry.at + entry.length])
            for record in decode_batch(batch):
                offset = entry.base_offset + record.offset
                assert parse_header(batch).attributes & ATTRIBUTE_CONTROL or record.key == b"%d" % offset
                offsets += [offset] if offset >= log.start else []
        return offsets

    def pinned_bytes(self) -> int:
        """Return the size of all Paxos values that the topic and the trace history keep on disk."""
        logs = (self.partition_log(), self.machine().partitions[CHECKPOINTS, 0])
        slots = {log.entry(i).slot for log in logs for i in range(log.count)}
        return sum(map(self.nodes[self.leader()].groups[GROUP].slots.length, slots))

    def count(self, name: str) -> float:
        return sum(node.counters.get(name, 0) for node in self.nodes.values())


def all_but(end: int, *stuck: int) -> list[int]:
    return [offset for offset in range(end) if offset not in stuck]


def test_a_settled_message_stays_until_it_reaches_the_minimum_age() -> None:
    world = ReclaimingCluster(min_compaction_lag_ms="8000")
    world.publish(10, 10)
    world.wait(4.0)
    world.publish(10, 10)
    world.ack("a", all_but(40, 12))
    world.wait(2.0)
    assert world.stored() == list(range(40))
    world.wait(4.5)
    assert world.stored() == [12, *range(20, 40)]
    world.wait(4.0)
    assert world.stored() == [12, *range(30, 40)], "the newest batch stays while an earlier message does"


def test_deleted_topic_leaves_no_progress_behind() -> None:
    world = ReclaimingCluster()
    world.publish(10, 10)
    world.ack("a", all_but(20, 2))
    world.wait()
    [term] = world.nodes[world.leader()].services.reclaiming._terms.values()
    assert term.progress
    deletion = encode_settlement(SettledKey("a", TOPIC, 0), None, world.clock.wall_ms())
    assert not world.command(CommandKind.DATA, encode_append(CHECKPOINTS, 0, deletion))
    world.reply_to(DeleteTopic("t"))
    world.wait()
    assert not term.progress


def test_a_message_is_deleted_when_every_declared_group_has_settled_it() -> None:
    world = ReclaimingCluster(cleanup_groups="a, b")
    world.publish(10, 10)
    world.ack("a", range(20))
    world.ack("undeclared", range(3))
    world.wait()
    assert world.stored() == list(range(20)), "b has not started"
    world.ack("b", range(15))
    world.wait()
    assert world.stored() == list(range(15, 20))
    world.ack("b", range(20))
    world.wait()
    assert (world.stored(), world.partition_log().start, world.partition_log().count) == ([], 20, 0)
    world.publish(1)
    assert world.stored() == [20]


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_stuck_messages_keep_their_offsets_and_nothing_else(codec: str) -> None:
    world = ReclaimingCluster()
    world.publish(100, 100, 100, 100, 1, size=50, codec=codec)
    world.ack("a", all_but(401, 7, 250, 251, 299))
    world.wait()
    assert world.stored() == [7, 250, 251, 299, 400], "the newest batch stays too"
    world.ack("a", [250, 299])
    world.wait()
    assert world.stored() == [7, 251, 400], "a rewritten batch is rewritten again"
    commands = world.count("reclaim_commands")
    world.wait()
    assert world.count("reclaim_commands") == commands, "nothing is proposed while nothing changes"
    world.ack("a", [7, 251])
    world.wait()
    assert world.stored() == []


def test_a_batch_is_rewritten_only_when_that_frees_enough() -> None:
    world = ReclaimingCluster()
    world.publish(10, 1)
    world.ack("a", range(1, 5))
    world.wait()
    assert world.stored() == list(range(11))
    world.ack("a", [5])
    world.wait()
    assert world.stored() == [0, 6, 7, 8, 9, 10]
    world.ack("a", [6])
    world.wait()
    assert world.stored() == [0, 6, 7, 8, 9, 10], "the share counts the records that are left"


def test_batches_may_cross_the_pieces_of_a_settled_set() -> None:
    world = ReclaimingCluster()
    world.publish(*[20_000] * 7, 1)
    stuck = (3, PIECE - 1, PIECE, 2 * PIECE + 5)
    world.ack("a", all_but(140_000, *stuck))
    world.wait()
    assert world.stored() == [*stuck, 140_000]


def test_small_batches_and_trace_history_do_not_pin_large_values() -> None:
    world = ReclaimingCluster()
    for number in range(10):
        first = 20 * number
        appends = [(TOPIC, 0, world.batch(1, first + n, size=2_000)) for n in range(20)]
        assert not world.command(CommandKind.DATA, encode_data([*appends, (CHECKPOINTS, 0, world.settlement("a"))]))
    world.publish(1)
    peak = world.pinned_bytes()
    stuck = list(range(3, 200, 20))
    world.ack("a", all_but(200, *stuck))
    world.wait()
    assert world.stored() == [*stuck, 200]
    assert world.pinned_bytes() < 0.07 * peak


@pytest.mark.parametrize("first", ["reopen", "declare", "other-policy"])
def test_a_change_that_is_applied_first_keeps_the_messages(first: str) -> None:
    world = ReclaimingCluster()
    for node in world.nodes.values():
        node.options = replace(node.options, compaction_interval_s=1e6)
    world.publish(2, 2, 2, 2)
    world.ack("a", [0])
    world.wait(1.1)  # the last round
    world.ack("a", [1, 4, 5])
    drop = encode_reclaim(TOPIC, 0, 0, [Rewrite(Offset(4), 0b11, b"")])
    if first == "reopen":
        assert not world.ack("a", reopened=(1, 5))
    else:
        config = {"cleanup_groups": "a,b"} if first == "declare" else {"cleanup": None, "cleanup_groups": None}
        assert not world.reply_to(AlterTopic("t", 0, config)).error  # type: ignore[arg-type]
    assert world.command(CommandKind.RECLAIM, drop) == "unsettled"
    assert world.command(CommandKind.TRIM_SETTLED, encode_log_start([(TOPIC, 0, Offset(2))])) == ""
    assert world.stored() == list(range(1, 8))


def test_invalid_commands_change_nothing() -> None:
    world = ReclaimingCluster(min_cleanable_dirty_ratio="1")
    world.publish(2, 2, 2)
    world.ack("a", [3, 4, 5])

    def reclaim(*rewrites: Rewrite, version: int = 0) -> str:
        return world.command(CommandKind.RECLAIM, encode_reclaim(TOPIC, 0, version, rewrites))

    rest = without_settled(world.batch(2, 2), 0b10, 1.0)
    assert rest is not None
    sound = Rewrite(Offset(2), 0b10, rest)
    assert reclaim(sound, version=1) == "unsettled"
    assert reclaim(sound, sound) == "invalid-argument"
    assert reclaim(Rewrite(Offset(4), 0b11, b"")) == "invalid-argument", "the newest batch"
    assert reclaim(Rewrite(Offset(2), 0b10, b"")) == "corrupt-batch", "it would drop more than it names"
    assert reclaim(Rewrite(Offset(2), 0b10, world.batch(1, 2))) == "corrupt-batch"
    body = encode_reclaim(TOPIC, 0, 0, [sound])
    assert {world.command(CommandKind.RECLAIM, body[:size]) for size in (3, 25, 40)} == {"invalid-argument"}
    assert world.stored() == list(range(6))
    assert (reclaim(sound), world.stored()) == ("", [0, 1, 2, 4, 5])


def test_open_transactions_and_abort_markers_stay() -> None:
    world = ReclaimingCluster()
    world.publish(1)

    def transaction(number: int, commit: bool | None) -> None:
        assert not world.command(CommandKind.TRANSACTION_OPEN, encode_transaction_open(7, 0, number, [(TOPIC, 0)], ()))
        batch = restamped(world.batch(2), 7, 0, 2 * (number - 1), transactional=True)
        assert not world.command(CommandKind.DATA, encode_append(TOPIC, 0, batch))
        if commit is not None:
            assert not world.command(CommandKind.MARKER, encode_marker(7, 0, number, 5, commit=commit))

    transaction(1, commit=False)  # 1, 2 and the marker 3
    transaction(2, commit=True)  # 4, 5 and the marker 6
    transaction(3, commit=None)  # 7, 8
    world.publish(1, 1)
    world.ack("a", all_but(11, 0, 5))
    world.wait()
    assert world.stored() == [0, 3, 5, 7, 8, 9, 10]
    world.ack("a", [0, 5])
    world.wait()
    assert world.stored() == [7, 8, 9, 10]


def test_retention_still_deletes_a_stuck_message() -> None:
    world = ReclaimingCluster(retention_ms="6000")
    world.publish(10, 10)
    world.ack("a", all_but(10, 3))
    world.wait()
    assert world.stored() == [3, *range(10, 20)]
    world.wait(5.0)
    assert world.stored() == []


def test_a_full_disk_still_drops_whole_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ReclaimingCluster()
    world.publish(10, 10, 1)
    node = world.nodes[world.leader()]
    submit = node.submit

    def submit_if_it_frees(group: GroupId, kind: CommandKind, body: bytes, done: Any, **options: Any) -> None:
        if kind == CommandKind.RECLAIM and not options["frees_space"]:
            node.later(lambda: done(Outcome(node.origin, 0, errors.DISK_FULL, (), -1)))
        else:
            submit(group, kind, body, done, **options)

    with monkeypatch.context() as patch:
        patch.setattr(node, "submit", submit_if_it_frees)
        world.ack("a", all_but(20, 0))
        world.wait()
        assert world.stored() == [*range(10), 20]
    world.wait()
    assert world.stored() == [0, 20]


@pytest.mark.parametrize("seed", range(cases(3)))
def test_random_settlements_with_restarts_lose_nothing_and_leave_nothing(seed: int) -> None:
    chance = random.Random(seed)
    world = ReclaimingCluster(cleanup_groups="a,b", min_cleanable_dirty_ratio="0")
    unsettled: dict[str, set[int]] = {"a": set(), "b": set()}
    for step in range(12):
        first = world.partition_log().end
        world.publish(*[chance.choice((1, 1, 5, 40)) for _ in range(4)], size=chance.choice((0, 500)))
        for group, offsets in unsettled.items():
            offsets.update(range(first, world.partition_log().end))
            done = [offset for offset in sorted(offsets) if chance.random() < 0.7]
            assert not world.ack(group, done)
            offsets.difference_update(done)
        world.wait(chance.random() * 1.2)
        if step % 4 == 2:
            leader = world.leader()
            world.kill(leader)
            world.wait(0.5)
            world.start(leader)
            world.wait(1.5)
        assert set(world.stored()) >= unsettled["a"] | unsettled["b"]
    world.publish(1)
    world.wait()
    assert world.stored() == [*sorted(unsettled["a"] | unsettled["b"]), world.partition_log().end - 1]
    capture, restorer, copy = Capture(world.machine()), Restorer(GROUP, 1), Machine(GROUP, 1)
    for kind, buffers in capture.sections():
        restorer.take(kind, b"".join(map(bytes, buffers)))
    capture.end()
    restorer.finish()
    restorer.adopt_into(copy)
    assert copy.applied > Slot(0)
    assert fingerprint(copy) == fingerprint(world.machine())


@pytest.mark.parametrize(
    ("config", "complaint"),
    [
        ({"cleanup": "settled", "cleanup_groups": "a"}, "queues=true"),
        ({"cleanup": "settled", "queues": "true"}, "needs cleanup_groups"),
        ({"cleanup_groups": "a", "queues": "true"}, "needs cleanup=settled"),
        *[(SETTLED | {"cleanup_groups": text}, "1 to 64") for text in ("", "a,,b", "[]", "[1]", "[", "a," * 64 + "a")],
    ],
)
def test_invalid_settings_are_refused(config: dict[str, str], complaint: str) -> None:
    def check() -> None:
        check_settings(config)
        check_compatible(config)

    with pytest.raises(errors.CorgiError, match=complaint):
        check()


def test_any_group_name_can_be_declared_from_level_three_on() -> None:
    config = SETTLED | {"cleanup_groups": '["a,b", " c"]'}
    check_settings(config)
    assert ParsedSettings.of(config).settling_groups == ("a,b", " c")
    with pytest.raises(errors.CorgiError, match="feature level 3"):
        check_level(config, levels.QUEUES)
