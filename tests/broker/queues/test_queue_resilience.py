"""Queues together with retention, full tables, invalid settlements, resets, lost files and internal errors."""

import pytest
from tests.broker.queues.queue_cluster import GROUP, TOPIC, Client, QueueCluster

from corgi.base import errors, levels
from corgi.base.batches.batch import MAGIC
from corgi.base.batches.compiled_codec import encoder
from corgi.broker.key_index import memtable, merging
from corgi.broker.key_index.indexer import Indexer
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.queues.dispatch import ready_queues, scanner
from corgi.broker.queues.settlement.overtaken import OvertakenGroups
from corgi.broker.queues.storage import queue_files, reading
from corgi.broker.service.scopes import BACKOFF_MIN_S
from corgi.core.state.queues import settled
from corgi.wire.group_messages import DeleteGroup, ResetGroup
from corgi.wire.lookup_messages import LookUpKey
from corgi.wire.messages import DeleteRecords, DeleteTopic, Produce
from corgi.wire.queue_bounds import DELAY_MS_MAX
from corgi.wire.queue_messages import FindHotQueues, FindQueues, SettleMessages, StillWorking, StopWork, Work, WorkEnded

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000


def fail(world: QueueCluster, *offsets: int) -> None:
    world.ask(SettleMessages(TOPIC, 0, "app", (), tuple([(offset, HOUR_MS) for offset in offsets])))


@pytest.fixture
def small_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memtable, "MEMTABLE_POSTINGS", 20)
    monkeypatch.setattr(merging, "FAN_IN", 3)


def publish_mixed(world: QueueCluster, batches: int) -> list[int]:
    """Publish batches of 20 with two messages for "star" each, and return the offsets of those."""
    for batch in range(batches):
        world.publish(b"star", *[b"other-%d-%d" % (batch, n) for n in range(18)], b"star")
    return [20 * batch + at for batch in range(batches) for at in (0, 19)]


# -- retention


@pytest.mark.usefixtures("small_runs")
def test_retention_that_overtakes_a_worker_is_reported_and_forgotten() -> None:
    world = QueueCluster(retention_ms="3000")
    publish_mixed(world, 3)
    world.work(2)
    fail(world, world.client.taken[0])
    world.run(5.0)
    assert world.counted("queue_messages_lost_to_retention") == 60
    [warning] = world.logged("unhandled-messages-deleted")
    assert "inbox/0" in warning
    assert "'app'" in warning
    assert (world.left(), dict(world.settled().tries)) == ([], {})
    assert [node.services.key_indexes.files.sizes() for node in world.nodes.values()] == [{}] * 3
    world.done(*world.client.taken[1:])
    world.publish(b"star", b"new")
    assert sorted(world.client.taken[-2:]) == [60, 61]
    assert world.counted("queue_state_rebuilds") == 0


def test_a_new_leader_reports_the_deletion_that_its_predecessor_did_not(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster()
    world.publish(b"anna", b"ben", b"carl")
    world.work(1)
    world.done(0)
    with monkeypatch.context() as patch:
        patch.setattr(OvertakenGroups, "_report", lambda *_: None)  # as if the leader died first
        world.ask(DeleteRecords(((TOPIC, 0, 3),)))
    new_leader(world)
    assert world.counted("queue_messages_lost_to_retention") == 2
    assert len(world.logged("unhandled-messages-deleted")) == 1
    assert world.settled().floor == 3


def test_a_queue_does_not_wait_for_the_retry_of_a_deleted_message() -> None:
    world = QueueCluster()
    world.publish(b"anna")
    world.work(5)
    fail(world, 0)
    world.publish(b"anna")
    world.ask(DeleteRecords(((TOPIC, 0, 1),)))
    assert world.client.taken == [0, 1]


def test_retention_waits_for_dead_letters_if_the_topic_asks_for_them() -> None:
    world = QueueCluster(retention_ms="2000", queue_dead_letters="true")
    world.publish(b"anna", b"anna", b"ben")
    world.work(1)
    world.done(0)
    world.ask(StopWork((1,)))
    world.run(8.0)
    assert [letter.key for letter in world.dead()] == [b"anna", b"ben"]
    assert b"retention" in dict(world.dead()[0].headers)["corgi-error"]
    assert world.nodes[world.leader()].groups[GROUP].machine.partitions[TOPIC, 0].start == 3
    assert world.counted("queue_messages_lost_to_retention") == 0


# -- settlements


def test_invalid_entries_do_not_affect_their_neighbours() -> None:
    world = QueueCluster()
    world.publish(b"anna", b"ben", b"carl")
    world.work(5)
    again = ((1, 40 * 86_400_000), (2, -5), (77, 1))
    reply = world.ask(SettleMessages(TOPIC, 0, "app", (0, 99, -1), again, reopened=(55,), reasons=((1, "x" * 999),)))
    assert sorted(reply.refused) == [-1, 55, 77, 99]
    assert world.left() == [1, 2]
    assert DELAY_MS_MAX - 1000 < world.settled().tries[1].not_before_ms - world.clock.wall_ms() <= DELAY_MS_MAX
    assert world.client.taken == [0, 1, 2, 2]
    assert world.request(SettleMessages(TOPIC, 0, "app", (99,))).error == errors.OFFSET_OUT_OF_RANGE


def test_a_full_retry_table_is_reported_and_delays_nobody_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settled, "TRIES_MAX", 2)
    world = QueueCluster()
    world.publish(b"a", b"b", b"c", b"d")
    world.work(9)
    world.ask(SettleMessages(TOPIC, 0, "app", (3,), ((0, HOUR_MS), (1, HOUR_MS), (2, HOUR_MS))))
    world.publish(b"healthy")
    world.run(2.0)
    assert (world.client.taken, world.left()) == ([0, 1, 2, 3, 4], [0, 1, 2, 4])
    assert world.services.settling.gauges() == {"queue_retries_waiting": 2, "queue_retry_tables_full": 1}
    assert (world.counted("queue_retries_not_recorded"), len(world.logged("retry-table-full"))) == (1, 1)


def test_a_batch_whose_records_claim_other_offsets_is_refused() -> None:
    world, builder = QueueCluster(), encoder(MAGIC, 0, 0, -1, -1, -1, 1000)
    for delta in (1, 1):
        builder.append(delta, 1, b"anna", b"v", [])
    batch = bytes(builder.build())
    reply = world.request(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    assert "offset deltas" in str(reply)
    assert world.left() == []


# -- resets


def reset(world: QueueCluster, offset: int) -> None:
    request = ResetGroup("app", ((TOPIC, 0, offset),))
    if world.request(request).error == errors.NOT_LEADER:  # the first request starts the coordinator
        world.ask(request)


def test_a_reset_skips_or_replays_and_fences_the_workers() -> None:
    world = QueueCluster()
    world.publish(b"anna", b"anna", b"ben")
    world.work(1)
    fail(world, 0)
    reset(world, 3)
    assert world.client.pushes[-1] == WorkEnded(1, errors.CONSUMER_FENCED, "the consumer group was reset")
    assert (world.left(), dict(world.settled().tries)) == ([], {})
    world.client.taken.clear()
    world.work(9, number=2)
    assert world.client.taken == []
    reset(world, 1)
    world.work(9, number=3)
    assert world.client.taken == [1, 2]


def test_reset_keeps_a_queue_with_its_worker_until_it_is_notified() -> None:
    world, other = QueueCluster(), Client()
    world.publish(b"anna", b"anna")
    world.work(1)
    world.done(0)
    reset(world, 0)
    world.ask(Work(1, TOPIC, 0, "app", "other", 9), client=other)
    assert other.taken == []
    world.work(0, number=2)
    assert other.taken == [0, 1]


# -- derived state


def survive_bugs_on(world: QueueCluster) -> None:
    for node in world.nodes.values():
        node.scopes.admit = lambda _error: None


def test_an_error_in_the_dispatcher_rebuilds_it_and_no_message_gets_two_workers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, other = QueueCluster(), Client()
    survive_bugs_on(world)
    world.publish(b"anna", b"anna")
    world.work(1)
    with monkeypatch.context() as broken:
        broken.setattr(scanner.Scanner, "_admit", lambda *_, **__: [].pop())
        world.publish(b"ben")
    assert world.client.pushes[-1].error == errors.NOT_LEADER
    [report] = world.logged("queue-state-rebuilt")
    assert "IndexError" in report
    world.run(BACKOFF_MIN_S)
    world.ask(Work(1, TOPIC, 0, "app", "other", 9), client=other)
    world.work(1, number=2, held=(0,))
    world.ask(StillWorking((), (2,)))
    assert (other.taken, world.counted("queue_state_rebuilds")) == ([2], 1)


def test_read_without_progress_rebuilds_the_dispatcher(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster()
    survive_bugs_on(world)
    world.publish(b"anna")
    with monkeypatch.context() as broken:
        broken.setattr(reading._Reader, "next_batch", lambda *_: None)
        world.work(1)
    [report] = world.logged("queue-state-rebuilt")
    assert "InvariantError" in report
    world.run(BACKOFF_MIN_S)
    world.work(1, number=2)
    world.ask(StillWorking((), (2,)))
    assert world.client.taken == [0]


def test_an_error_in_the_key_index_stops_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster()
    survive_bugs_on(world)
    with monkeypatch.context() as broken:
        broken.setattr(Indexer, "_add", lambda *_: 1 / 0)
        world.publish(b"anna", b"ben")
    assert world.counted("queue_state_rebuilds") >= 3
    world.run(2.0)
    assert world.read(b"ben").taken == [1]


@pytest.mark.usefixtures("small_runs")
def test_every_replica_has_an_index_so_a_new_leader_reads_no_backlog() -> None:
    world = QueueCluster()
    star = publish_mixed(world, 10)
    assert world.counted("key_index_merges") >= 3
    world.kill(world.leader())
    assert [node.services.key_indexes.gauges()["key_index_lag"] for node in world.nodes.values()] == [0, 0]
    world.run(2.0)
    assert world.read(b"star").taken == star


@pytest.mark.usefixtures("small_runs")
@pytest.mark.parametrize("damage", ["deleted", "overwritten"])
def test_a_lost_run_is_rebuilt_and_its_messages_are_not_skipped(damage: str) -> None:
    world = QueueCluster()
    star = publish_mixed(world, 5)
    files = world.services.key_indexes.files.files
    name = min(files)
    if damage == "deleted":
        del files[name]
    else:
        files[name][:] = bytes(len(files[name]))
    first = world.read(b"star")
    assert (first.taken, first.pushes[-1].error) == ([], errors.NOT_LEADER)
    assert world.read(b"star", group="second").taken == star
    assert (world.counted("key_index_damage"), world.counted("queue_state_rebuilds")) == (1, 0)


@pytest.fixture
def hung(monkeypatch: pytest.MonkeyPatch, small_runs: None) -> set[MemoryFiles]:
    """Return the set of the derived files whose reads time out."""
    hung: set[MemoryFiles] = set()
    read = MemoryFiles.read

    def read_unless_hung(files: MemoryFiles, name: str, offset: int, length: int) -> bytes:
        if files in hung:
            raise TimeoutError
        return read(files, name, offset, length)

    monkeypatch.setattr(MemoryFiles, "read", read_unless_hung)
    return hung


def test_hung_disk_pauses_the_key_index_and_keeps_its_runs(hung: set[MemoryFiles]) -> None:
    world = QueueCluster()
    star = publish_mixed(world, 5)
    files = world.services.key_indexes.files
    before = files.sizes()
    hung.add(files)
    first = world.read(b"star")
    assert (first.taken, first.pushes[-1].error) == ([], errors.NOT_LEADER)
    hung.clear()
    world.run(1.5)
    assert files.sizes() == before
    assert world.read(b"star", group="second").taken == star
    assert (world.counted("key_index_stalls"), world.counted("key_index_damage")) == (1, 0)


def test_lookup_waits_for_a_hung_disk_without_spinning(hung: set[MemoryFiles]) -> None:
    world = QueueCluster()
    publish_mixed(world, 5)
    reader = Client()
    hung.add(world.services.key_indexes.files)
    assert world.request(LookUpKey(TOPIC, 0, b"star"), client=reader, run_s=3.0) is None
    assert 2 <= world.counted("key_index_stalls") <= 5
    hung.clear()
    world.run(1.5)
    assert [reply.error for reply in reader.replies] == [errors.OK]


def test_merge_continues_after_a_hung_disk(hung: set[MemoryFiles]) -> None:
    world = QueueCluster()
    indexes = world.services.key_indexes
    hung.add(indexes.files)
    star = publish_mixed(world, 4)
    world.run(3.0)
    unmerged = indexes.gauges()["key_index_runs"]
    assert 2 <= world.counted("key_index_merge_stalls") <= 5
    hung.clear()
    world.run(2.5)
    assert indexes.gauges()["key_index_runs"] < unmerged
    assert world.read(b"star").taken == star


def notice_changed_rules(world: QueueCluster) -> None:
    """An index at rest looks for work only when its log changes."""
    for indexer in world.services.key_indexes.indexers.values():
        indexer.retry()


def test_stalled_merge_does_not_interrupt_consumers(hung: set[MemoryFiles], monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster()
    with monkeypatch.context() as no_merges:
        no_merges.setattr(merging, "FAN_IN", 4)
        publish_mixed(world, 3)
        reader = world.read(b"late")
    hung.add(world.services.key_indexes.files)
    notice_changed_rules(world)
    world.run(3.0)
    world.publish(b"late")
    assert not [push for push in reader.pushes if isinstance(push, WorkEnded)]
    assert reader.taken == [60]
    assert world.counted("key_index_merge_stalls") >= 2


@pytest.mark.usefixtures("small_runs")
def test_a_restart_keeps_sound_runs_and_deletes_other_files() -> None:
    world = QueueCluster()
    star = publish_mixed(world, 2)
    indexes = world.services.key_indexes
    files = type(indexes.files)(world.nodes[world.leader()].later)
    files.files = {name: content[:] for name, content in indexes.files.files.items()}
    torn, kept = sorted(files.files)
    del files.files[torn][-1]
    files.files |= {"99-0-7.keys": files.files[kept][:], "16-0-1.queue": bytearray(b"x")}
    indexes.open(files)
    assert list(files.files) == [kept]
    assert world.ask(FindQueues(TOPIC, 0, "app", 9, b"star")).found[0].offsets == tuple(star)


@pytest.mark.usefixtures("small_runs")
def test_deleting_a_topic_deletes_its_derived_files() -> None:
    world = QueueCluster()
    publish_mixed(world, 2)
    world.ask(DeleteTopic("inbox"))
    world.run(2.0)
    assert [node.services.key_indexes.files.sizes() for node in world.nodes.values()] == [{}] * 3


@pytest.mark.usefixtures("small_runs")
def test_the_index_shrinks_with_the_log_when_one_message_is_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.topics.reclaim_pass.WASTE_BYTES_MIN", 1)
    world = QueueCluster(cleanup="settled", cleanup_groups="app")
    publish_mixed(world, 10)
    world.done(*range(1, 200))
    world.run(30.0)
    [indexer] = world.services.key_indexes.indexers.values()
    assert sum(run.footer.count for run in indexer.index.runs) <= 21
    rebuilt = world.counted("key_index_runs_shrunk")
    world.run(5.0)
    assert world.counted("key_index_runs_shrunk") == rebuilt
    assert world.read(b"star").taken == [0]


@pytest.mark.usefixtures("small_runs")
def test_removed_messages_are_skipped_if_the_index_drops_them_after_the_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.topics.reclaim_pass.WASTE_BYTES_MIN", 1)
    world = QueueCluster(cleanup="settled", cleanup_groups="app")
    for _ in range(10):
        world.publish(*[b"star"] * 20)  # more than the dispatcher looks up in advance
    world.done(*range(1, 200))
    with monkeypatch.context() as patch:
        patch.setattr("corgi.broker.key_index.indexer.Indexer._shrunken", lambda _: None)
        world.run(15.0, 0.02)
        assert any(not world.request(ResetGroup("app", ((TOPIC, 0, 0),))).error for _ in range(3))
        world.work(1)
    notice_changed_rules(world)
    world.run(5.0, 0.02)
    assert world.counted("key_index_runs_shrunk")
    assert world.left() == [0, *range(180, 200)], "the newest batch is never removed"
    for _ in range(25):
        world.done(*world.client.taken)
    assert world.left() == []


# -- hot queues


def tiers(world: QueueCluster) -> dict[bytes, str]:
    return {one.key: one.tier for one in world.ask(FindHotQueues(TOPIC, 0, 1)).found if one.tier != "log"}


@pytest.fixture
def long_queue(monkeypatch: pytest.MonkeyPatch) -> tuple[QueueCluster, list[int]]:
    monkeypatch.setattr(memtable, "MEMTABLE_POSTINGS", 100)
    for name, value in {"LONG_MESSAGES": 15, "SHORT_MESSAGES": 3, "CHUNK_BYTES": 150, "LINGER_S": 2.0}.items():
        monkeypatch.setattr(queue_files, name, value)
    world = QueueCluster()
    star = publish_mixed(world, 15)
    world.run(1.0)
    return world, star


def test_a_long_thin_queue_moves_to_a_file_before_its_reader_comes_and_back_when_drained(long_queue) -> None:
    world, star = long_queue
    assert tiers(world) == {b"star": "file"}
    reader = world.read(b"star")
    assert [(record.offset, record.key, record.value) for record in reader.records] == [
        (o, b"star", b"v") for o in star
    ]
    assert world.services.led_partitions.partitions[TOPIC, 0].shared.opened.bytes == 0, "nothing was cut from the log"
    world.ask(SettleMessages(TOPIC, 0, "app", tuple(star[:-5])), client=reader)
    world.run(3.0)
    assert tiers(world) == {b"star": "file"}
    world.ask(SettleMessages(TOPIC, 0, "app", tuple(star[-5:])), client=reader)
    world.run(3.0)
    assert tiers(world) == {}
    assert not [name for name in world.services.key_indexes.files.sizes() if name.endswith(".queue")]


def test_a_damaged_queue_file_is_dropped_and_the_queue_is_read_from_the_log(long_queue) -> None:
    world, star = long_queue
    [content] = [content for name, content in world.services.key_indexes.files.files.items() if name.endswith(".queue")]
    content[len(content) // 2] ^= 1
    content[-1] ^= 1
    assert world.read(b"star").taken == star
    assert (world.counted("queue_files_damaged"), tiers(world)) == (1, {})


def test_a_queue_with_many_readers_moves_to_memory_and_back() -> None:
    world = QueueCluster()
    readers = [world.read(b"news", group=f"group-{n}") for n in range(4)]
    world.run(0.6)
    world.publish(b"news", b"other", b"news")
    assert [reader.taken for reader in readers] == [[0, 2]] * 4
    assert (world.counted("queue_memory_hits"), tiers(world)) == (3, {b"news": "memory"})
    for reader, expected in zip(readers, [{b"news": "memory"}] * 2 + [{}] * 2, strict=True):
        world.ask(StopWork((1,)), client=reader)
        assert tiers(world) == expected


def test_the_readers_of_one_client_share_the_command_that_attaches_them() -> None:
    world = QueueCluster()
    leader = world.nodes[world.leader()]
    checkpoints = [log for log in leader.groups[GROUP].machine.partitions.values() if log.topic != TOPIC]
    before = sum(log.end for log in checkpoints)
    for n in range(200):
        leader.client_request(
            world.client, n, Work(n, TOPIC, 0, "app", f"r{n}", 9, b"%d" % n, session="s"), memoryview(b"")
        )
    world.client.replies.clear()
    world.run(0.2)
    assert [reply.error for reply in world.client.replies] == [0] * 200
    assert sum(log.end for log in checkpoints) - before == 1


def test_a_backoff_holds_when_the_worker_still_claimed_the_message_at_a_new_leader() -> None:
    """The retry was recorded, but the reply had not reached the worker when the leader died."""
    world = QueueCluster()
    world.publish(b"anna")
    world.work(5)
    fail(world, 0)
    world.kill(world.leader())
    world.run(2.0)
    world.work(5, number=2, held=(0,))
    world.ask(StillWorking((), (2,)))
    world.work(5, number=3)
    world.run(1.0)
    assert world.client.taken == [0]


@pytest.mark.parametrize("new_leader", [False, True])
def test_a_message_that_is_deleted_in_flight_keeps_its_queue_until_its_worker_is_done(new_leader: bool) -> None:
    world, other = QueueCluster(), Client()
    world.publish(b"anna")
    world.work(1)
    world.publish(b"anna")
    world.ask(DeleteRecords(((TOPIC, 0, 1),)))
    if new_leader:
        world.kill(world.leader())
        world.run(2.0)
    world.work(0, number=2, held=(0,))
    world.ask(StillWorking((), (2,)))
    world.ask(Work(1, TOPIC, 0, "app", "other", 9), client=other)
    assert other.taken == []
    world.done(0)
    assert other.taken == [1]


def test_a_claim_that_its_own_acknowledgement_overtook_does_not_block_the_queue() -> None:
    world = QueueCluster()
    world.publish(b"anna", b"anna")
    world.done(0)
    world.work(1, held=(0,))
    world.run(1.0)
    assert (world.client.taken, world.client.pushes[-1].error) == ([], errors.NOT_LEADER)
    world.work(1, number=2)
    assert world.client.taken == [1]


# -- late requests and slow takeovers


def new_leader(world: QueueCluster) -> None:
    world.kill(world.leader())
    world.run(2.0)


def test_a_late_retry_from_an_expired_worker_does_not_take_the_queue_from_its_successor() -> None:
    world, second, third = QueueCluster(), Client(), Client()
    world.publish(b"anna", b"anna")
    world.ask(Work(1, TOPIC, 0, "app", "first", 9, session_ms=500))
    world.run(1.0)
    world.ask(Work(1, TOPIC, 0, "app", "second", 1, session_ms=HOUR_MS), client=second)
    world.ask(Work(1, TOPIC, 0, "app", "third", 9, session_ms=HOUR_MS), client=third)
    world.ask(SettleMessages(TOPIC, 0, "app", (), ((0, 0),)))
    world.run(0.5)
    assert (second.taken, third.taken) == ([0], [])
    world.ask(SettleMessages(TOPIC, 0, "app", (0,)), client=second)
    assert second.taken + third.taken == [0, 1]


def test_a_session_that_returns_just_before_its_timeout_stays_in_the_log() -> None:
    """Otherwise the next leader would not wait for it, and would deliver its messages to a second worker."""
    world, other = QueueCluster(), Client()
    world.publish(b"anna")
    world.ask(Work(1, TOPIC, 0, "app", "worker", 9, session_ms=2_000))
    new_leader(world)
    world.ask(Work(1, TOPIC, 0, "app", "other", 9, session_ms=HOUR_MS), client=other)
    world.run(1.5)
    world.ask(Work(2, TOPIC, 0, "app", "worker", 9, held=(0,), session_ms=2_000))
    world.run(0.6)
    assert (sorted(world.settled().workers), other.taken) == (["other", "worker"], [])


def test_a_session_stays_in_the_log_while_some_of_its_workers_have_not_returned() -> None:
    world = QueueCluster()
    world.publish(b"anna")
    world.ask(Work(1, TOPIC, 0, "app", "busy", 9, b"anna", session_ms=2_000, session="s"))
    new_leader(world)
    world.ask(Work(2, TOPIC, 0, "app", "idle", 9, b"ben", session_ms=2_000, session="s"))
    world.ask(StopWork((2,)))
    assert list(world.settled().workers) == ["s"]
    world.run(2.0)
    assert list(world.settled().workers) == []


def test_a_claim_that_is_acknowledged_while_the_index_is_behind_does_not_block_the_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = QueueCluster()
    with monkeypatch.context() as behind:
        behind.setattr(Indexer, "_read", lambda *_: (0, False))
        world.publish(b"anna", b"anna")
        world.work(1, held=(0,))
        world.run(1.0)
        world.done(0)
    world.run(2.0)
    assert (world.client.taken, len(world.client.pushes)) == ([1], 1)


@pytest.mark.parametrize("how", ["purged", "deleted"])
def test_a_queue_does_not_wait_for_a_removed_message_that_failed_after_a_takeover(how: str) -> None:
    world = QueueCluster()
    world.publish(b"ben", b"anna", b"anna")
    world.work(0, held=(1,))
    fail(world, 1)
    if how == "purged":
        world.ask(SettleMessages(TOPIC, 0, "app", (1,)), client=Client())
    else:
        world.ask(DeleteRecords(((TOPIC, 0, 2),)))
    world.work(9, number=2)
    assert 2 in world.client.taken


def test_disconnected_workers_do_not_keep_a_message_from_an_idle_one() -> None:
    world, gone, other = QueueCluster(), Client(), Client()
    for number in range(5):
        world.ask(Work(number, TOPIC, 0, "app", f"gone-{number}", 9), client=gone)
    world.ask(Work(1, TOPIC, 0, "app", "other", 9), client=other)
    gone.closed = True
    world.nodes[world.leader()].client_closed(gone)
    world.publish(b"anna")
    assert other.taken == [0]


def test_a_full_retry_table_at_level_2_does_not_keep_the_queues_of_a_dead_worker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, other = QueueCluster(), Client()
    monkeypatch.setattr(levels, "LARGE_RETRY_TABLES", levels.NEWEST + 1)
    monkeypatch.setattr(settled, "LEVEL_2_TRIES_MAX", 1)
    world.publish(b"anna", b"ben")
    world.ask(Work(1, TOPIC, 0, "app", "worker", 9, session_ms=500))
    fail(world, 0)
    world.ask(Work(1, TOPIC, 0, "app", "other", 9), client=other)
    world.run(1.0)
    assert other.taken == [1]


def test_a_group_whose_workers_died_with_the_leader_can_be_deleted() -> None:
    world = QueueCluster()
    world.ask(Work(1, TOPIC, 0, "app", "worker", 9, session_ms=1_000))
    new_leader(world)
    for _ in range(3):
        error = world.request(DeleteGroup("app")).error
        if not error:
            break
        world.run(1.5)
    assert error == errors.OK


# -- more errors in derived state


def test_an_error_while_sealing_a_memtable_stops_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster()
    survive_bugs_on(world)
    with monkeypatch.context() as broken:
        broken.setattr("corgi.broker.key_index.service.MEMTABLES_POSTINGS_MAX", 1)
        broken.setattr(memtable.Memtable, "encode", lambda *_: 1 / 0)
        world.publish(b"anna", b"ben")
        world.run(0.5)
    assert world.counted("queue_state_rebuilds") >= 3
    world.run(2.0)
    assert world.read(b"ben").taken == [1]


def test_an_error_in_a_reset_of_the_dispatcher_stops_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster()
    survive_bugs_on(world)
    world.work(1)
    monkeypatch.setattr(ready_queues.ReadyQueues, "rescan", lambda *_: 1 / 0)
    reset(world, 0)
    assert world.counted("queue_state_rebuilds") == 1


def test_an_error_in_a_cleanup_pass_stops_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster(cleanup="settled", cleanup_groups="app")
    survive_bugs_on(world)
    publish_mixed(world, 3)
    log = world.nodes[world.leader()].groups[GROUP].machine.partitions[TOPIC, 0]
    with monkeypatch.context() as broken:
        broken.setattr("corgi.broker.topics.reclaim_pass.without_settled", lambda *_: 1 / 0)
        world.done(*range(1, 60))
        world.run(2.0)
    assert "ZeroDivisionError" in world.logged("queue-state-rebuilt")[0]
    world.run(2.0)
    assert log.count == 2


@pytest.mark.parametrize("postings", [2, 100])
def test_messages_of_a_lost_batch_are_delivered_once_it_can_be_read_again(
    monkeypatch: pytest.MonkeyPatch, postings: int
) -> None:
    monkeypatch.setattr(memtable, "MEMTABLE_POSTINGS", postings)
    world = QueueCluster()
    with monkeypatch.context() as lost:
        lost.setattr("corgi.core.delivery.values.Values.get", lambda *_, **__: errors.CorgiError("record-lost"))
        world.publish(b"anna", b"ben")
        world.run(2.0)
    assert world.counted("key_index_damage") == 0
    world.run(2.0)
    world.work(9)
    assert (world.client.taken, world.counted("queue_state_rebuilds")) == ([0, 1], 0)
