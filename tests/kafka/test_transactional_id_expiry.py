"""Expiry of transactional IDs: by age, by number, and what their producers see afterwards."""

import pytest
from kafka_world import request
from transactional_producer import Producer, node_at

from corgi.base import levels
from corgi.base.limits import REMEMBERED_MS
from corgi.broker.kafka.errors import Code
from corgi.broker.messages import producer_expiry
from corgi.core.state.atomic import transaction_records
from corgi.wire.node_messages import ConfigureCluster

DAY_S = 86_400.0
REMEMBERED_S = REMEMBERED_MS / 1000


@pytest.fixture
def world():
    world = node_at(levels.NEWEST)
    world.topic = world.node.create("a", 1)
    return world


def stored_ids(world):
    return {key[1:].decode() for group in world.node.groups for key in group.machine.transaction_records.id_keys}


def fenced_ids(world):
    return {one for group in world.node.groups for one in group.machine.transactions.fences}


def commit_one(world, producer):
    assert producer.add("a", 0) == [0]
    assert producer.put(world.topic, 0, b"x") == 0
    assert producer.end(commit=True) == 0
    world.node.wait(0.1)  # the record becomes done
    return producer


def leap(world, seconds):
    world.node.wait(seconds)
    world.node.wait(2.0)


def continued(producer):
    """Ask to continue, as a client does after an abortable error."""
    return producer.init(producer_id=producer.id, producer_epoch=producer.epoch)


def names_at_one_home(world, count):
    home = world.node.services.transactions.decisions.home
    return [name for name in map("checkpoint-{}".format, range(50 * count)) if home(name) == 0][:count]


def test_idle_id_lasts_seven_days(world):
    commit_one(world, Producer(world))
    leap(world, 6.9 * DAY_S)
    assert stored_ids(world) == {"payments"}
    leap(world, 0.2 * DAY_S)
    assert (stored_ids(world), fenced_ids(world)) == (set(), set())


@pytest.mark.parametrize("days", [2, 30])
def test_setting_changes_the_life_of_ids_and_fences(world, days):
    assert not world.node.client().call(ConfigureCluster({"transactional_id_expiry_ms": str(days * 86_400_000)})).error
    producer = commit_one(world, Producer(world))
    leap(world, (days - 0.1) * DAY_S)
    assert (stored_ids(world), fenced_ids(world)) == ({"payments"}, {producer.id})
    leap(world, 0.2 * DAY_S)
    assert (stored_ids(world), fenced_ids(world)) == (set(), set())


def test_producer_continues_after_its_id_has_expired(world):
    producer = commit_one(world, Producer(world))
    leap(world, 8 * DAY_S)
    assert producer.add("a", 0) == [Code.INVALID_PRODUCER_ID_MAPPING]
    again = continued(producer)
    assert (again.error_code, again.producer_epoch) == (0, 0)
    assert again.producer_id != producer.id
    assert continued(producer) == again, "a repeated request gets the same answer"
    producer.id, producer.epoch, producer.sequences = again.producer_id, 0, {}
    commit_one(world, producer)


def test_expired_producer_cannot_displace_the_names_new_owner(world):
    old = commit_one(world, Producer(world))
    leap(world, 8 * DAY_S)
    new = commit_one(world, Producer(world))
    assert continued(old).error_code == Code.PRODUCER_FENCED
    commit_one(world, new)


def test_continuing_under_a_new_name_fences_no_other_producer(world):
    other = Producer(world, "other")
    assert other.add("a", 0) == [0]
    assert other.put(world.topic, 0, b"x") == 0
    for _ in range(2):
        mistaken = Producer(world, "new", producer_id=other.id, producer_epoch=other.epoch)
        assert mistaken.begun.error_code == 0
    assert other.put(world.topic, 0, b"y") == 0
    assert other.end(commit=True) == 0


def test_new_ids_displace_the_oldest_finished_ones(monkeypatch):
    monkeypatch.setattr(transaction_records, "RECORDS_MAX", 10)
    monkeypatch.setattr(transaction_records, "IDS_KEPT", 9)
    monkeypatch.setattr(transaction_records, "IDS_MAX", 10)
    world = node_at(levels.SERVED)
    world.topic = world.node.create("a", 1)
    slow, busy, *single_use = names_at_one_home(world, 20)
    assert not world.node.client().call(ConfigureCluster({"transaction_timeout_max_ms": "3600000"})).error
    unfinished = Producer(world, slow, timeout_ms=3_600_000)
    assert unfinished.add("a", 0) == [0]
    regular = Producer(world, busy)
    for name in single_use:
        commit_one(world, Producer(world, name))
        commit_one(world, regular)
        leap(world, 30.0)
    assert stored_ids(world) == {slow, busy, *single_use[-7:]}
    assert unfinished.end(commit=True) == 0


def test_surplus_id_is_kept_while_its_commit_may_be_repeated(world, monkeypatch):
    monkeypatch.setattr(transaction_records, "IDS_KEPT", 0)
    producer = commit_one(world, Producer(world))
    leap(world, REMEMBERED_S - 10)
    assert producer.end(commit=True) == 0
    leap(world, 20.0)
    assert stored_ids(world) == set()


def test_surplus_fences_last_a_day(world, monkeypatch):
    monkeypatch.setattr(producer_expiry, "FENCES_KEPT", 2)
    monkeypatch.setattr(producer_expiry, "SAMPLE_STRIDE", 1)
    ids = [commit_one(world, Producer(world, f"checkpoint-{number}")).id for number in range(5)]
    leap(world, 0.9 * DAY_S)
    assert fenced_ids(world) == set(ids)
    leap(world, 0.2 * DAY_S)
    assert fenced_ids(world) == set(ids[-2:])


@pytest.mark.parametrize(
    ("software", "codes"),
    [
        ("librdkafka", [Code.NONE, Code.UNKNOWN_PRODUCER_ID]),
        ("apache-kafka-java", [Code.INVALID_PRODUCER_ID_MAPPING] * 2),
    ],
)
def test_transaction_that_begins_with_offsets_gets_codes_that_renew_its_expired_id(world, software, codes):
    producer = commit_one(world, Producer(world))
    producer.client.call(request(18, 3)(client_software_name=software, client_software_version="2.16.0"))
    leap(world, 8 * DAY_S)
    assert [producer.add_offsets("group"), *producer.move("group", "a", {0: 1})] == codes
    assert producer.end(commit=False) == Code.INVALID_PRODUCER_ID_MAPPING
    assert stored_ids(world) == set(), "nothing was begun"
    assert continued(producer).error_code == 0
