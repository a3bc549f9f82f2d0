"""The transaction APIs in every version on one node, encoded and decoded with Kafka's own schemas."""

from typing import Any

import pytest
from access_world import put
from kafka_world import KafkaClient, KafkaNode, encoded, fields_of, nested, request, versions
from transactional_producer import COMMIT_OFFSETS, Producer

from corgi.base import levels
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import NOT_LEADER, CorgiError
from corgi.base.ids import TopicId
from corgi.broker.consumers.classic.commits import ClassicCommits
from corgi.broker.kafka.apis import describe_transactions, offset_fetch
from corgi.broker.kafka.codec import read_body
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.primitives import Reader
from corgi.core.state.commands import Owner, encode_owner
from corgi.wire.node_messages import ConfigureCluster
from one_node import START_MS

pytestmark = pytest.mark.long


PRODUCERS, DESCRIBE, LIST = 61, 65, 66


@pytest.fixture
def world() -> KafkaNode:
    return KafkaNode()


def stable_end(world: KafkaNode, topic: TopicId, partition: int) -> int:
    log = world.node.log(topic, partition)
    return int(log.end if log.transactions is None else log.transactions.stable_end(log.end))


@pytest.mark.parametrize("version", range(5))
def test_a_transaction_in_every_version(world: KafkaNode, version: int) -> None:
    topic = world.node.create("a", 3)
    producer = Producer(world, version=version)
    for number, commit in enumerate((True, False, True)):
        assert producer.add("a", 0, 1, version=min(version, 3)) == [0, 0]
        assert producer.add_offsets("readers", min(version, 3)) == 0
        assert producer.put(topic, 0, b"x") == 0
        assert stable_end(world, topic, 0) == 2 * number
        assert producer.end(commit=commit, version=version) == 0
        assert producer.end(commit=commit, version=version) == 0, "the request is idempotent"
        assert producer.end(commit=not commit, version=version) == 48
        assert stable_end(world, topic, 0) == 2 * number + 2, "the record and the control batch"
    assert len(world.node.log(topic, 0).transactions.aborted()) == 1


@pytest.mark.parametrize(("version", "code"), [(0, 47), (1, 47), (2, 90), (3, 90)])
def test_fencing_error_depends_on_the_api_version(world: KafkaNode, version: int, code: int) -> None:
    topic = world.node.create("a", 3)
    old = Producer(world)
    assert old.add("a", 0) == [0]
    assert old.put(topic, 0, b"x") == 0
    new = Producer(world)
    assert (new.id, new.epoch > old.epoch) == (old.id, True)
    assert stable_end(world, topic, 0) == 2, "its open transaction is aborted"
    assert old.add("a", 0, version=version) == [code]
    assert old.add_offsets("readers", version) == code
    assert old.end(commit=True, version=version) == code
    assert old.move("readers", "a", {0: 1}, version) == [47]


def test_producer_keeps_its_id_unless_superseded(world: KafkaNode) -> None:
    producer = Producer(world)
    again = producer.init(producer_id=producer.id, producer_epoch=producer.epoch)
    assert (again.error_code, again.producer_id, again.producer_epoch) == (0, producer.id, producer.epoch + 1)
    assert producer.init(producer_id=again.producer_id, producer_epoch=again.producer_epoch).error_code == 0
    assert producer.init(producer_id=producer.id, producer_epoch=producer.epoch).error_code == 90
    assert producer.init(3, producer_id=producer.id, producer_epoch=producer.epoch).error_code == 47
    open_one = Producer(world, "other")
    world.node.create("a", 1)
    assert open_one.add("a", 0) == [0]
    further = open_one.init(producer_id=open_one.id, producer_epoch=open_one.epoch)
    assert (further.error_code, further.producer_epoch > open_one.epoch) == (0, True)


@pytest.mark.parametrize(("timeout_ms", "code"), [(0, 50), (900_000, 0), (900_001, 50)])
def test_a_transaction_may_live_a_quarter_of_an_hour(world: KafkaNode, timeout_ms: int, code: int) -> None:
    assert Producer(world, timeout_ms=timeout_ms).begun.error_code == code


def test_invalid_transactional_id_is_refused(world: KafkaNode) -> None:
    assert Producer(world, "").begun.error_code == 42
    assert Producer(world, "x" * 1_000).begun.error_code == 42


def test_transaction_timeout_comes_from_init(world: KafkaNode) -> None:
    topic = world.node.create("a", 1)
    producer = Producer(world, timeout_ms=3_000)
    assert producer.add("a", 0) == [0]
    assert producer.put(topic, 0, b"x") == 0
    world.node.wait(2.5)
    assert stable_end(world, topic, 0) == 0
    world.node.wait(1.5)
    assert stable_end(world, topic, 0) == 2
    assert producer.end(commit=True) == 59
    assert producer.add("a", 0) == [59]
    again = producer.init(producer_id=producer.id, producer_epoch=producer.epoch)
    assert again.error_code == 0, "no other producer has taken over"


def test_unknown_partition_fails_the_whole_add(world: KafkaNode) -> None:
    world.node.create("a", 1)
    producer = Producer(world)
    assert producer.add("a", 0, 7) == [55, 3]
    assert producer.add("b", 0) == [3]
    assert producer.end(commit=True) in (0, 48), "no transaction was open"


def test_uninitialized_producer_has_no_id(world: KafkaNode) -> None:
    world.node.create("a", 1)
    producer = Producer(world)
    producer.name = "somebody else"
    assert producer.add("a", 0) == [49]
    assert producer.end(commit=True) == 49


@pytest.mark.parametrize("version", versions(COMMIT_OFFSETS))
def test_checkpoints_move_when_the_transaction_commits(world: KafkaNode, version: int) -> None:
    topic = world.node.create("a", 2)
    world.node.produce(topic, 0, b"x", b"y", b"z")
    producer = Producer(world)

    def checkpoint() -> int:
        cursors = world.node.groups[world.node.group_of(topic, 0)].machine.cursors
        return int(cursors.by_partition.get((topic, 0), {}).get(("readers", 0), (0, "", 0, -1))[3])

    without_transaction = [0] if version >= 5 else [48]  # version 5 opens one
    assert producer.move("readers", "a", {0: 1}, version) == without_transaction
    for commit, offset, after in ((True, 2, 2), (False, 3, 2), (True, 1, 1)):
        assert producer.add_offsets("readers") == 0
        before = checkpoint()
        assert producer.move("readers", "a", {0: offset, 9: 1}, version) == [0, 3]
        assert checkpoint() == before
        assert producer.end(commit=commit) == 0
        assert checkpoint() == after
    assert producer.move("readers", "a", {0: 1}, version) == without_transaction


def fetch_offsets(world: KafkaNode, *, stable: bool, named: bool = True) -> tuple[int, list[tuple[int, int]]]:
    """Return the error of the group `readers`, and the offset and the error of each partition."""
    group = offset_fetch.Group("readers", topics=(offset_fetch.Topic("a", (0,)),) if named else None)
    (found,) = put(world.client(), offset_fetch, offset_fetch.Request(groups=(group,), stable=stable)).groups
    return found.error, [(one.offset, one.error) for topic in found.topics for one in topic.partitions]


def test_offset_is_unstable_until_its_transaction_ends(world: KafkaNode) -> None:
    topic = world.node.create("a", 1)
    world.node.produce(topic, 0, b"x", b"y", b"z")
    producer = Producer(world)
    for before, offset, after in ((-1, 3, -1), (-1, 1, 1), (1, 2, 2)):
        assert producer.add_offsets("readers") == 0
        assert producer.move("readers", "a", {0: offset}) == [0]
        assert fetch_offsets(world, stable=True) == (0, [(-1, Code.UNSTABLE_OFFSET_COMMIT)])
        assert fetch_offsets(world, stable=False) == (0, [(before, 0)])
        assert fetch_offsets(world, stable=False, named=False) == (0, [(before, 0)] if before >= 0 else [])
        assert producer.end(commit=offset == after) == 0
        assert fetch_offsets(world, stable=True) == (0, [(after, 0)])


def test_moved_coordinator_marks_stable_offsets_as_unstable(world: KafkaNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_):
        raise CorgiError("not-leader")

    world.node.create("a", 1)
    monkeypatch.setattr(ClassicCommits, "fetch", refuse)
    assert fetch_offsets(world, stable=True) == (Code.NOT_COORDINATOR, [(-1, Code.UNSTABLE_OFFSET_COMMIT)])
    assert fetch_offsets(world, stable=False) == (Code.NOT_COORDINATOR, [(-1, Code.NOT_COORDINATOR)])


def test_checkpoints_commit_despite_an_old_coordinators_claim(world: KafkaNode) -> None:
    topic = world.node.create("a", 1)
    world.node.produce(topic, 0, b"x", b"y", b"z")
    producer = Producer(world)
    for offset in (1, 2):
        assert producer.add_offsets("readers") == 0
        assert producer.move("readers", "a", {0: offset}) == [0]
        assert producer.end(commit=True) == 0
        late = encode_owner(Owner("readers", topic, 0, 0, 5 + offset, ""))
        world.node.submit(world.node.group_of(topic, 0), CommandKind.OWNER, late, lambda _: None, timeout_s=1.0)
        world.node.turns()


def test_a_moved_coordinator_is_reported_with_the_code_that_every_client_retries(
    world: KafkaNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.node.create("a", 1)
    producer = Producer(world)
    assert producer.add_offsets("readers") == 0

    async def moved(_self, _session, _who, units, _patience_s):
        return dict.fromkeys(units, NOT_LEADER)

    with monkeypatch.context() as patch:
        patch.setattr(ClassicCommits, "ownerships", moved)
        assert producer.move("readers", "a", {0: 0}) == [Code.COORDINATOR_NOT_AVAILABLE]
    assert producer.move("readers", "a", {0: 0}) == [0]


def test_partition_describes_its_producers(world: KafkaNode) -> None:
    topic = world.node.create("a", 2)
    producer = Producer(world)
    assert producer.add("a", 0) == [0]
    assert producer.put(topic, 0, b"x") == 0
    cls = request(PRODUCERS, 0)
    kind = nested(cls, "topics")
    found = producer.client.call(cls(topics=(kind(name="a", partition_indexes=(0, 1, 5)),))).topics[0].partitions
    assert [int(one.error_code) for one in found] == [0, 0, 3]
    (one,) = found[0].active_producers
    assert (one.producer_id, one.producer_epoch, one.last_sequence) == (producer.id, producer.epoch, 0)
    assert one.current_txn_start_offset == 0
    assert found[1].active_producers == ()


def describe(client: KafkaClient, *names: str) -> tuple[Any, ...]:
    """Decode with Corgi's declaration, because kio rejects the start time of -1 that means no transaction has begun."""
    client.send(DESCRIBE, 0, encoded(request(DESCRIBE, 0)(transactional_ids=names)))
    client.world.node.turns()
    ((_, body),) = client.answers()
    assert body[0] == 0, "no tagged fields in a header"
    return read_body(describe_transactions.Response, 0, Reader(memoryview(body), 1), flexible=True).states


def listed(client: KafkaClient, version: int, **filters: Any) -> list[tuple[str, str]]:
    given = {"state_filters": (), "producer_id_filters": (), "duration_filter": -1, **filters}
    found = client.call(fields_of(request(LIST, version), **given))
    assert found.error_code == 0
    return sorted((one.transactional_id, one.transaction_state) for one in found.transaction_states)


@pytest.mark.parametrize("version", versions(LIST))
def test_transactions_are_listed_and_described(world: KafkaNode, version: int) -> None:
    world.node.create("a", 3)
    busy, idle, ended = (Producer(world, name) for name in ("busy", "idle", "ended"))
    assert busy.add("a", 0, 2) == [0, 0]
    assert ended.add("a", 0) == [0]
    assert ended.end(commit=False) == 0
    client = world.client()
    one, two, three, none = describe(client, "busy", "idle", "ended", "nobody")
    assert (one.state, one.producer_id, one.producer_epoch) == ("Ongoing", busy.id, busy.epoch)
    assert [(topic.name, topic.partitions) for topic in one.topics] == [("a", (0, 2))]
    assert (one.timeout_ms, one.started_ms > START_MS) == (5_000, True)
    assert [(other.state, other.started_ms) for other in (two, three)] == [("Empty", -1), ("CompleteAbort", -1)]
    assert none.error == 105
    assert listed(client, version) == [("busy", "Ongoing"), ("ended", "CompleteAbort"), ("idle", "Empty")]
    assert listed(client, version, state_filters=("Ongoing",)) == [("busy", "Ongoing")]
    assert listed(client, version, producer_id_filters=(idle.id,)) == [("idle", "Empty")]
    if version:
        world.node.wait(2.0)
        assert listed(client, version, duration_filter=1_000) == [("busy", "Ongoing")]
        assert listed(client, version, duration_filter=100_000) == []


def test_the_transaction_timeout_limit_can_be_raised(world: KafkaNode) -> None:
    world.node.meta.level = levels.NEWEST
    assert not world.node.client().call(ConfigureCluster({"transaction_timeout_max_ms": "3600000"})).error
    assert [Producer(world, timeout_ms=ms).begun.error_code for ms in (3_600_000, 3_600_001)] == [0, 50]
