"""The effect of a share group's settings, and of the limits in a fetch."""

import pytest
from tests.broker.queues.share_cluster import TOPIC, Member, ShareCluster

from corgi.base import levels
from corgi.base.jobs import dead_letters as d
from corgi.base.records import encode_batch
from corgi.broker.key_index import census
from corgi.broker.queues.shares import acquisition as share_acquisition
from corgi.broker.queues.shares.acquisition import response_limit
from corgi.broker.queues.shares.sessions import ACCEPT, REJECT, RENEW, Acknowledgements, RequestedPartition
from corgi.broker.queues.storage.reading import Picked
from corgi.broker.service.group_settings import ATTEMPTS, LOCK, LOCKS_MAX, RENEW_ENABLED, START
from corgi.wire.messages import AlterTopic, Produce

pytestmark = pytest.mark.long


def world_with(count: int, **settings: str) -> ShareCluster:
    """Return a world whose group has ``count`` messages to consume, each in a queue of its own."""
    world = ShareCluster(queues="true")
    assert world.configure(dict(settings)) == ""
    world.publish(*[b"%d" % i for i in range(count)])
    world.read_keys()
    return world


def test_a_message_that_closes_its_consumers_is_dead_lettered_without_its_neighbours() -> None:
    world, poison = world_with(8), 3
    deliveries = []
    for life in range(30):
        member = Member(world, f"life {life}")
        member.ask()
        if not member.has:
            break
        if poison in member.has:
            deliveries.append(member.has[poison])
        member.ask({} if poison in member.has else dict.fromkeys(member.has, ACCEPT), fetch=False, epoch=-1)
    assert deliveries == [1, 2, 3, 4, 5]
    assert world.left() == []
    assert [dict(letter.headers)[d.OFFSET] for letter in world.stored_records("inbox.dead.app")] == [b"3"]


@pytest.mark.parametrize("failover", [False, True])
def test_expired_last_lock_names_the_delivery_limit(failover) -> None:
    world = world_with(1, **{ATTEMPTS: "1", LOCK: "1000"})
    Member(world, "one").ask()
    if failover:
        world.kill(world.leader())
    world.run(7, step=0.05)
    [letter] = world.stored_records("inbox.dead.app")
    assert b"not acknowledged within the delivery limit" in dict(letter.headers).values()


def test_the_last_close_writes_the_dead_letter_without_waiting_for_another_consumer() -> None:
    world = world_with(1, **{ATTEMPTS: "1"})
    member = Member(world, "one")
    member.ask()
    member.ask(fetch=False, epoch=-1)
    assert world.left() == []
    assert len(world.stored_records("inbox.dead.app")) == 1


def test_a_close_ends_the_locks_for_the_next_leader_too() -> None:
    world = world_with(1)
    one, two = Member(world, "one"), Member(world, "two")
    one.ask()
    one.ask(fetch=False, epoch=-1)
    world.kill(world.leader())
    world.run(3.0)
    assert (two.ask(wait_s=1.0), two.has) == ("", {0: 2})


@pytest.mark.parametrize(
    ("limit", "sizes"),
    [(1, [500]), (2, [500, 500]), (3, [500, 500, 1]), (5, [500, 500, 500, 250, 1]), (8, [500] * 4 + [250, 125, 62, 1])],
)
def test_responses_shrink_as_a_message_nears_its_delivery_limit(limit: int, sizes: list[int]) -> None:
    assert [response_limit(deliveries, limit, 500) for deliveries in range(limit)] == sizes


@pytest.mark.parametrize(("bytes_max", "rounds"), [(25_000, [[0, 1], [2, 3], [4]]), (1, [[0], [1], [2], [3], [4]])])
def test_only_the_first_batch_may_exceed_the_byte_limit(bytes_max: int, rounds: list[list[int]]) -> None:
    world = ShareCluster(queues="true")
    for i in range(5):
        world.publish_batch(encode_batch([(b"%d" % i, bytes(10_000), (), 5)]))
    world.read_keys()
    member = Member(world, "one")
    member.bytes_max = bytes_max
    seen: list[int] = []
    for expected in rounds:
        member.ask(dict.fromkeys(member.has, ACCEPT))
        assert len(member.has) == len(expected)
        assert set(member.has.values()) == {1}, "messages that did not fit do not count as delivered"
        seen += member.has
    assert sorted(seen) == list(range(5))


def test_the_lock_limit_applies_to_all_members_together() -> None:
    world = world_with(30, **{LOCKS_MAX: "12"})
    one, two, three = (Member(world, name) for name in ("one", "two", "three"))
    one.ask()
    two.ask()
    assert three.ask(wait_s=5.0) == "nothing yet"
    assert (len(one.has), len(two.has)) == (10, 2)
    two.ask(dict.fromkeys(two.has, ACCEPT), fetch=False)
    assert (three.taken(), len(three.has)) == ("", 2)


def test_renewal_can_be_disabled() -> None:
    world = world_with(1, **{RENEW_ENABLED: "false"})
    member = Member(world, "one")
    member.ask()
    assert member.ask({0: RENEW}, fetch=False) == "not-delivered"
    assert member.ask({0: ACCEPT}, fetch=False) == ""


@pytest.mark.parametrize(("start", "offsets"), [("PT1H", [1, 2]), ("P1D", [0, 1, 2]), ("PT0.5S", [])])
def test_a_group_can_start_some_time_ago(start: str, offsets: list[int]) -> None:
    world = ShareCluster()
    for age_ms in (7_200_000, 1_800_000, 10_000):
        world.publish_batch(encode_batch([(None, b"v", (), world.clock.wall_ms() - age_ms)]))
    assert world.configure({START: f"by_duration:{start}"}) == ""
    world.read_keys()
    member = Member(world, "one")
    member.ask()
    assert list(member.has) == offsets


def test_a_start_by_duration_is_exact_within_a_batch() -> None:
    world = ShareCluster()
    world.publish_batch(encode_batch([(None, b"v", (), world.clock.wall_ms() - age) for age in (7_200_000, 10_000)]))
    assert world.configure({START: "by_duration:PT1H"}) == ""
    world.read_keys()
    member = Member(world, "one")
    member.ask()
    assert list(member.has) == [1]


def test_a_rejected_message_cannot_be_accepted_while_its_letter_is_written() -> None:
    world = world_with(1)
    member = Member(world, "one")
    member.ask()
    shares = world.nodes[world.leader()].services.shares
    shares.exchange(member.client, member.request({0: REJECT}, fetch=False), lambda _: None)  # type: ignore[arg-type]
    member.epoch += 1
    assert member.ask({0: ACCEPT}, fetch=False) == "not-delivered"


@pytest.mark.parametrize("ranges", [[(0, 1), (1, 1)], [(1, 0)], [(0, 2**40)]], ids=["overlap", "reversed", "huge"])
def test_malformed_acknowledgements_are_refused(ranges: list[tuple[int, int]]) -> None:
    world = world_with(2)
    member = Member(world, "one")
    member.ask()
    member.answered.clear()
    part = RequestedPartition(TOPIC, 0, [Acknowledgements(*one, [ACCEPT]) for one in ranges])
    request = member.request(fetch=False)._replace(parts=[part])
    world.nodes[world.leader()].services.shares.exchange(member.client, request, member.answered.append)  # type: ignore[arg-type]
    assert member.taken() == "invalid-argument"
    assert world.left() == [0, 1]


def test_an_internal_error_while_reading_does_not_stall_the_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    world = world_with(2)
    member = Member(world, "one")
    with monkeypatch.context() as patched:
        patched.setattr(share_acquisition, "pick", lambda *_, held: Picked())  # the result after an internal error
        assert (member.ask(), member.has) == ("", {})
    assert (member.ask(), member.has) == ("", {0: 1, 1: 1})


def test_a_topic_without_queues_does_not_import_numpy_on_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(census, "np", None)
    world = ShareCluster()
    world.read_keys()
    world.publish(None, None)
    member = Member(world, "one")
    member.ask()
    member.ask({1: ACCEPT}, fetch=False)  # the settled set now has a gap
    world.publish(*[None] * 200)
    assert (member.ask(), len(member.has)) == ("", 11)


def grow_and_publish(world: ShareCluster, partitions: int) -> None:
    world.ask(AlterTopic("inbox", partitions))
    batch = encode_batch([(None, b"v", (), world.clock.wall_ms())])
    for partition in range(partitions):
        world.ask(Produce(2, 5000, ((TOPIC, partition, len(batch)),)), batch)


def fetch_from(world: ShareCluster, partition: int) -> list[int]:
    member = Member(world, f"member of {partition}")
    member.partition = partition
    assert member.ask(at=world.leader(partition % 2)) == ""
    return list(member.has)


def test_added_partitions_start_at_their_first_message() -> None:
    world = ShareCluster(groups=2)
    grow_and_publish(world, 3)
    assert (fetch_from(world, 1), fetch_from(world, 0)) == ([], [])
    grow_and_publish(world, 4)
    assert (fetch_from(world, 2), fetch_from(world, 3)) == ([], [0])


@pytest.mark.parametrize("first_start", ["old level", "duration"])
def test_existing_partition_starts_at_its_end(first_start: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world = ShareCluster(groups=2)
    grow_and_publish(world, 2)
    with monkeypatch.context() as patch:
        if first_start == "old level":
            patch.setattr(levels, "SHARE_STARTS", levels.NEWEST + 1)
        else:
            world.configure({START: "by_duration:PT0S"})
        fetch_from(world, 0)
    world.configure({START: "latest"})
    world.run(1)
    assert fetch_from(world, 1) == []


def test_start_writes_only_to_its_own_paxos_group() -> None:
    world = ShareCluster(groups=2)
    grow_and_publish(world, 2)
    fetch_from(world, 0)
    assert not list(world.nodes[world.leader(1)].groups[1].machine.settled.of_group("app"))
