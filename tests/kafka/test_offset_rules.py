"""The rules of Kafka's offset APIs. Each test runs against a node in memory and, in the campaign, against Kafka."""

import time
from collections.abc import Iterator
from functools import partial

import pytest
from kafka_world import fields_of, request
from offset_client import NOBODY, Member, OffsetClient
from single_kafka import connected, running_kafka
from transactional_producer import node_at

from corgi.base import levels

pytestmark = pytest.mark.long


FIND_COORDINATOR = 10
OK, UNSTABLE = "NONE", "UNSTABLE_OFFSET_COMMIT"
UNKNOWN_MEMBER, ILLEGAL_GENERATION, STALE_EPOCH = "UNKNOWN_MEMBER_ID", "ILLEGAL_GENERATION", "STALE_MEMBER_EPOCH"
UNKNOWN_PARTITION, NO_GROUP, TOO_LARGE = "UNKNOWN_TOPIC_OR_PARTITION", "GROUP_ID_NOT_FOUND", "OFFSET_METADATA_TOO_LARGE"
REAL = pytest.param("kafka", marks=[pytest.mark.campaign, pytest.mark.integration("kafka")])


@pytest.fixture(scope="module")
def kafka_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with running_kafka(tmp_path_factory.mktemp("kafka")) as port:
        yield port


@pytest.fixture(params=["corgi", REAL])
def client(request: pytest.FixtureRequest) -> Iterator[OffsetClient]:
    if request.param == "corgi":
        yield OffsetClient.of_node(node_at(levels.NEWEST))
        return
    with connected(request.getfixturevalue("kafka_port")) as call:
        _create_internal_topics(call)
        yield OffsetClient(call, partial(time.sleep, 0.05), is_kafka=True)


def _create_internal_topics(call) -> None:
    for kind in (0, 1):
        call(fields_of(request(FIND_COORDINATOR, 3), key="any", key_type=kind))


def both(client: OffsetClient, member: Member) -> tuple[str, str]:
    """Return the results of a plain commit and of one in a transaction."""
    return client.commit(1, member), client.stage(client.producer(), 1, member)


# -- values -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("offset", [-1, -2, -3, -(2**63), 0, 2**63 - 1])
def test_any_offset_is_returned_as_committed(client, offset):
    client.commit(5)
    assert client.commit(offset, metadata="m", epoch=4) == OK
    assert (client.fetch(), client.fetch_all()) == (offset, [(0, offset, 4, "m")])
    producer = client.producer()
    assert client.stage(producer, offset, partitions=(1,), metadata="t", epoch=3) == OK
    assert client.fetch(1) == -1
    client.end(producer)
    assert client.fetch_all() == [(0, offset, 4, "m"), (1, offset, 3, "t")]


def test_member_commits_a_negative_offset_and_continues(client):
    member = client.join()
    assert client.fetch_all() == []
    for offset in (2, -2, 7):
        assert (client.commit(offset, member), client.fetch()) == (OK, offset)


def test_null_metadata_and_a_negative_leader_epoch(client):
    assert client.commit(1, metadata=None, epoch=-7) == OK
    assert client.fetch_all() == [(0, 1, client.differs(kafka=-7, corgi=-1), "")]


def test_metadata_has_a_limit(client):
    assert client.commit(1, metadata="é" * 4096) == OK
    assert client.commit(2, metadata="x" * 4097) == TOO_LARGE
    assert client.stage(client.producer(), 3, metadata="x" * 4097) == TOO_LARGE
    assert client.fetch(stable=True) == 1
    assert client.commit(4, metadata="\N{DOG}" * 2049) == client.differs(kafka=TOO_LARGE, corgi=OK)


def test_unknown_partition_fails_alone(client):
    assert client.commit(1, partitions=(0, 9)) == f"{OK} {UNKNOWN_PARTITION}"
    assert (client.fetch(), client.fetch(9), client.fetch(-1), client.delete(9)) == (1, -1, -1, UNKNOWN_PARTITION)
    producer = client.producer()
    assert client.stage(producer, 3, partitions=(0, 9)) == f"{OK} {UNKNOWN_PARTITION}"
    client.end(producer)
    assert client.fetch() == 3


def test_last_entry_of_a_repeated_partition_wins(client):
    assert (client.commit(1, partitions=(0, 0)), client.fetch()) == (OK, 2)


def test_commit_without_partitions_creates_no_group(client):
    assert (client.commit(1, partitions=()), client.is_listed()) == ("", False)


@pytest.mark.parametrize("name", ["", "g" * 250], ids=["empty", "long"])
def test_group_name_has_1_to_249_characters(client, name):
    assert client.commit(1, group=name) == client.differs(kafka=OK, corgi="INVALID_GROUP_ID")


# -- who may commit ---------------------------------------------------------------------------------------------------


def test_unknown_group(client):
    assert (client.fetch(), client.fetch_all(), client.delete_group()) == (-1, [], NO_GROUP)
    assert client.delete() == client.differs(kafka=NO_GROUP, corgi=OK)
    refusals = client.differs(kafka=(NO_GROUP, ILLEGAL_GENERATION), corgi=(UNKNOWN_MEMBER, UNKNOWN_MEMBER))
    assert both(client, Member("m", 1)) == refusals
    assert client.commit(1, Member("m", -1)) == OK


@pytest.mark.parametrize("history", ["commit", "classic", "consumer"])
def test_empty_group_checks_only_the_generation(client, history):
    client.commit(0)
    if history == "classic":
        client.leave(client.join())
    elif history == "consumer":
        client.leave_848(client.join_848())
    for member in (NOBODY, Member("m", -1), Member("", -1, "instance")):
        assert both(client, member) == (OK, OK)
    assert both(client, Member("m", 1)) == (UNKNOWN_MEMBER, UNKNOWN_MEMBER)


def test_classic_group_checks_member_instance_and_generation(client):
    member = client.join(Member(instance="i"))
    expected = {
        member: OK,
        member._replace(instance=None): OK,
        member._replace(instance="j"): client.differs(kafka=UNKNOWN_MEMBER, corgi=OK),
        member._replace(generation=member.generation + 1): ILLEGAL_GENERATION,
        member._replace(generation=-1): ILLEGAL_GENERATION,
        member._replace(id="x"): "FENCED_INSTANCE_ID",
        Member("x", member.generation): UNKNOWN_MEMBER,
        Member("", member.generation): UNKNOWN_MEMBER,
    }
    assert {who: both(client, who) for who in expected} == {who: (code, code) for who, code in expected.items()}
    assert both(client, NOBODY) == (UNKNOWN_MEMBER, OK)
    assert client.commit(1, member, partitions=(1,)) == OK, "a partition that it was not assigned"
    assert (client.delete(), client.delete_group()) == ("GROUP_SUBSCRIBED_TO_TOPIC", "NON_EMPTY_GROUP")


def test_only_a_transaction_commits_before_the_assignment(client):
    assert both(client, client.join(sync=False)) == ("REBALANCE_IN_PROGRESS", OK)


def test_consumer_protocol_checks_member_and_epoch(client):
    member = client.join_848()
    ahead = member._replace(generation=member.generation + 1)
    assert both(client, member) == (OK, OK)
    assert both(client, ahead) == both(client, member._replace(generation=-1)) == (STALE_EPOCH, ILLEGAL_GENERATION)
    assert both(client, member._replace(id="x")) == (UNKNOWN_MEMBER, UNKNOWN_MEMBER)
    assert both(client, NOBODY) == (UNKNOWN_MEMBER, OK)
    assert client.commit(1, member, version=8) == client.differs(kafka="UNSUPPORTED_VERSION", corgi=OK)
    assert (client.delete(), client.delete_group()) == ("GROUP_SUBSCRIBED_TO_TOPIC", "NON_EMPTY_GROUP")


def test_consumer_protocol_checks_a_fetch(client):
    member = client.join_848()
    client.commit(1, member)
    assert client.fetch(member=member) == 1
    assert client.fetch(member=member._replace(generation=member.generation + 1)) == STALE_EPOCH
    assert client.fetch(member=member._replace(id="x")) == UNKNOWN_MEMBER
    assert client.fetch(member=member._replace(generation=0)) == client.differs(kafka=STALE_EPOCH, corgi=1)


def test_partition_of_another_member_under_the_consumer_protocol(client):
    client.join_848()
    code = client.differs(kafka=OK, corgi=UNKNOWN_MEMBER)
    assert both(client, client.join_848(partitions=0)) == (code, code)


def test_staging_needs_the_open_transaction_of_the_current_producer(client):
    producer = client.producer()
    assert client.stage_only(producer, 1) == "INVALID_TXN_STATE"
    assert client.stage(producer, 2) == OK
    successor = client.producer(producer.name)
    assert client.stage_only(producer, 3) == "INVALID_PRODUCER_EPOCH"
    refusal = client.differs(kafka="INVALID_PRODUCER_ID_MAPPING", corgi="INVALID_PRODUCER_EPOCH")
    assert client.stage_only(successor._replace(id=successor.id + 999), 3) == refusal
    assert client.fetch(stable=True) == -1


# -- beside an open transaction ---------------------------------------------------------------------------------------


def test_pending_offset_creates_the_group_and_is_unstable(client):
    producer = client.producer()
    client.stage(producer, 5)
    assert (client.fetch(), client.fetch(stable=True), client.fetch(1, stable=True)) == (-1, UNSTABLE, -1)
    assert (client.fetch_all(), client.is_listed()) == ([], True)
    client.end(producer, commit=False)
    assert (client.fetch(stable=True), client.fetch_all(), client.delete_group()) == (-1, [], OK)


@pytest.mark.parametrize("commit", [True, False])
def test_later_plain_commit_wins(client, commit):
    producer = client.producer()
    client.stage(producer, 5)
    assert (client.commit(3), client.fetch(), client.fetch(stable=True)) == (OK, 3, UNSTABLE)
    client.end(producer, commit=commit)
    assert client.fetch(stable=True) == 3


def test_offset_staged_again_wins_over_the_plain_commit(client):
    producer = client.producer()
    assert (client.stage(producer, 6), client.commit(9), client.stage(producer, 7)) == (OK, OK, OK)
    client.end(producer)
    assert client.fetch(stable=True) == 7


@pytest.mark.parametrize(("ends_first", "between"), [("earlier", 5), ("later", 3)])
def test_later_of_two_pending_offsets_wins(client, ends_first, between):
    producers = {"earlier": client.producer(), "later": client.producer()}
    assert (client.stage(producers["earlier"], 5), client.stage(producers["later"], 3)) == (OK, OK)
    client.end(producers.pop(ends_first))
    assert (client.fetch(), client.fetch(stable=True)) == (between, UNSTABLE)
    client.end(*producers.values())
    assert client.fetch(stable=True) == 3


def test_aborted_offset_does_not_supersede_an_earlier_one(client):
    earlier, later = client.producer(), client.producer()
    client.stage(earlier, 5)
    client.stage(later, 3)
    client.end(later, commit=False)
    client.end(earlier)
    assert client.fetch(stable=True) == 5


def test_transaction_continues_in_the_next_generation(client):
    old, producer = client.join(), client.producer()
    client.stage(producer, 5, old)
    new = client.join(old)
    assert (client.stage(producer, 6, new), client.stage(producer, 7, old)) == (OK, ILLEGAL_GENERATION)
    client.end(producer)
    assert client.fetch(stable=True) == 6


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_successor_takes_over_beside_a_pending_offset(client, protocol):
    join, leave = (client.join, client.leave) if protocol == "classic" else (client.join_848, client.leave_848)
    old, producer = join(), client.producer()
    client.stage(producer, 5, old)
    leave(old)
    new = join()
    assert client.fetch(stable=True) == UNSTABLE
    client.end(producer)
    assert client.fetch(stable=True) == 5
    assert (client.commit(6, old), client.commit(7, new), client.fetch()) == (UNKNOWN_MEMBER, OK, 7)


# -- deletions --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("deletion", [OffsetClient.delete, OffsetClient.delete_group])
@pytest.mark.parametrize("has_offset", [True, False])
def test_deletion_includes_pending_offsets(client, deletion, has_offset):
    if has_offset:
        client.commit(1)
    producer = client.producer()
    client.stage(producer, 5)
    assert (deletion(client), client.fetch(stable=True)) == (OK, -1)
    client.end(producer)
    assert client.fetch_all() == []


def test_pending_offset_does_not_reach_a_new_topic_of_the_same_name(client):
    producer = client.producer()
    client.stage(producer, 2)
    client.delete_topic()
    client.create_topic(2)
    client.end(producer)
    assert client.fetch(stable=True) == -1


@pytest.mark.parametrize("join", ["join", "join_848"])
def test_member_commits_for_a_topic_outside_its_subscription(client, join):
    member = getattr(client, join)()
    client.topic += "-other"
    client.create_topic(1)
    assert both(client, member) == (OK, OK)


def test_deleting_the_last_offset_of_a_group_without_members(client):
    client.commit(1)
    assert (client.delete(1), client.delete(), client.delete()) == (OK, OK, OK)
    assert client.is_listed() == client.differs(kafka=True, corgi=False)
