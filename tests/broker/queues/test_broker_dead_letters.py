"""Dead letters that the broker writes: any payload, any group name, any history of the dead-letter topic."""

import random
from typing import Any

import pytest
from tests.broker.queues.share_cluster import Member, ShareCluster

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters as d
from corgi.base.jobs.settlements import Cause
from corgi.base.limits import BATCH_BYTES_DEFAULT, BATCH_BYTES_MAX, MIB
from corgi.base.records import Record, encode_batch, sign
from corgi.base.topics import part_names
from corgi.broker.queues.settlement import dead_letters
from corgi.broker.queues.shares.sessions import REJECT
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteTopic

pytestmark = pytest.mark.long

DEAD = "inbox.dead.app"


def reject_all(world: ShareCluster, group: str = "app") -> list[Record]:
    """Fetch and reject every message; return the dead letters."""
    member = Member(world, "one", group)
    member.records_max, member.bytes_max = 1_000, 32 * MIB
    member.ask(wait_s=1.0)
    world.run(0.3)
    member.taken()
    assert member.has
    member.ask(dict.fromkeys(member.has, REJECT), fetch=False)
    world.run(1.0)
    assert member.taken() == ""
    assert world.left(group) == []
    member.ask(fetch=False, epoch=-1)
    return world.stored_records(part_names.dead_topic("inbox", group))


def publish(world: ShareCluster, value: bytes, codec: str = "none") -> None:
    world.publish_batch(encode_batch([(b"k", value, [("mine", b"1")], 5)], codec=codec))


@pytest.mark.parametrize("limit", [BATCH_BYTES_DEFAULT, BATCH_BYTES_MAX])
def test_a_message_at_the_limit_of_its_topic_is_stored_whole(limit: int) -> None:
    world = ShareCluster(queues="true", max_batch_bytes=str(limit))
    value = random.Random(1).randbytes(limit - 100)
    publish(world, value)
    [letter] = reject_all(world)
    assert (letter.key, letter.value, letter.timestamp) == (b"k", value, 5)
    assert dict(letter.headers) == {
        "mine": b"1", d.TOPIC: b"inbox", d.PARTITION: b"0", d.OFFSET: b"0", d.ATTEMPT: b"1", d.ERROR: b"rejected",
    }  # fmt: skip


def test_a_compressed_message_beyond_every_limit_is_stored_whole() -> None:
    world = ShareCluster(queues="true")
    publish(world, b"x" * 12 * MIB, "zstd")
    assert [letter.value for letter in reject_all(world)] == [b"x" * 12 * MIB]


def test_dead_letters_are_split_over_several_commands() -> None:
    world = ShareCluster(queues="true")
    world.publish_batch(encode_batch([(b"%d" % i, bytes(120_000), (), 5) for i in range(300)], codec="zstd"))
    assert [letter.key for letter in reject_all(world)] == [b"%d" % i for i in range(300)]


@pytest.mark.parametrize("group", ["billing: eu/\N{DOG}", "g" * 249], ids=["odd", "long"])
def test_any_group_name_gets_a_dead_letter_topic(group: str) -> None:
    world = ShareCluster(queues="true")
    publish(world, b"v")
    assert [letter.value for letter in reject_all(world, group)] == [b"v"]


@pytest.mark.parametrize(
    ("partitions", "config", "anchor"),
    [(1, {}, 0), (1, {"max_batch_bytes": "100"}, 0), (1, {}, 1), (3, {"queues": "true"}, 1)],
    ids=["default limit", "tiny limit", "other Paxos group", "queues"],
)
def test_existing_dead_letter_topic_is_used(partitions: int, config: dict[str, str], anchor: int) -> None:
    world = ShareCluster(groups=2, queues="true", max_batch_bytes="4000000")
    world.ask(CreateTopic(DEAD, partitions, config, "", anchor, 5000))
    value = random.Random(1).randbytes(2_000_000)
    publish(world, value)
    assert [letter.value for letter in reject_all(world)] == [value]


def test_dead_letters_survive_lowered_limits_and_a_deleted_topic() -> None:
    world = ShareCluster(queues="true")
    publish(world, b"first")
    reject_all(world)
    publish(world, bytes(5_000))
    for name in ("inbox", DEAD):
        world.ask(AlterTopic(name, config={"max_batch_bytes": "200"}))
    assert [letter.value for letter in reject_all(world)] == [b"first", bytes(5_000)]
    world.ask(DeleteTopic(DEAD))
    publish(world, b"third")
    assert [letter.value for letter in reject_all(world)] == [b"third"]


def test_the_dead_letter_topic_grows_with_its_source() -> None:
    world = ShareCluster()
    world.ask(CreateTopic(DEAD, 1, {}, "inbox", -1, 5000))
    world.ask(AlterTopic("inbox", 3))
    services = world.nodes[world.leader()].services
    topics, source = services.leasing._letters._topics, services.router.topics.by_name["inbox"]
    assert topics.ready(source, "app", 2) is None
    world.run(0.3)
    grown = topics.ready(source, "app", 2)
    assert grown is not None
    assert grown.partitions == 3


def test_a_message_that_cannot_be_read_is_not_settled_without_its_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ShareCluster(queues="true")
    publish(world, b"v")
    world.read_keys()
    member = Member(world, "one")
    member.ask()

    def damaged(*_: Any) -> CorgiError:
        return CorgiError("log-damaged")

    with monkeypatch.context() as patched:
        patched.setattr(world.nodes[world.leader()].services.leasing._letters, "_read", damaged)
        member.ask({0: REJECT}, fetch=False)
        assert world.left() == world.left() == [0]
    assert world.left() == []
    assert [letter.value for letter in world.stored_records(DEAD)] == [b"v"]


def test_a_batch_whose_records_are_malformed_is_kept_as_it_is() -> None:
    world = ShareCluster()
    world.read_keys()
    batch = bytearray(encode_batch([(b"k", b"value", (), 5)]))
    batch[HEADER_BYTES] = 0x7E  # the record claims to be longer than the batch
    sign(batch)
    world.publish_batch(bytes(batch))
    member = Member(world, "one")
    shares = world.nodes[world.leader()].services.shares
    for request in (member.request(epoch=0), member.request({0: REJECT}, fetch=False, epoch=1)):
        shares.exchange(member.client, request, member.answered.append)  # type: ignore[arg-type]
        world.run(0.5)
    assert world.left() == []
    assert [letter.value for letter in world.stored_records(DEAD)] == [batch]


def test_a_deleted_message_is_not_recorded_as_a_dead_letter(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ShareCluster(queues="true")
    for value in (b"first", b"deleted", b"third"):
        world.publish_batch(encode_batch([(value, value, (), 5)]))
    entry_of, encode, written = dead_letters._entry_of, dead_letters.encode_settlement, []
    monkeypatch.setattr(dead_letters, "_entry_of", lambda log, offset: None if offset == 1 else entry_of(log, offset))
    monkeypatch.setattr(dead_letters, "encode_settlement", lambda *args: written.append(args[1]) or encode(*args))
    assert [letter.value for letter in reject_all(world)] == [b"first", b"third"]
    assert [(one.done, one.cause) for one in written if not one.why] == [(((1, 2),), Cause.RETENTION)]
