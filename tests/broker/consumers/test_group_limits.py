"""The limits of consumer groups: each one's error, the size of records, and the cost of unused groups."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.broker.consumers.many_groups import PAXOS_GROUPS, ManyGroups, code

from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import TopicId
from corgi.broker.consumers import coordinator, record_sizes, share_groups
from corgi.broker.consumers.classic import group as classic_group
from corgi.broker.consumers.classic.group import ClassicGroup
from corgi.broker.consumers.classic.member import Join
from corgi.broker.consumers.group import ConsumerGroup, KafkaHeartbeat
from corgi.broker.consumers.protocol import encode_subscription, topics_prefix
from corgi.broker.consumers.records import StoredClassic, StoredGroup, decode_record, encode_members, encode_record
from corgi.broker.kafka import errors as kafka_errors
from corgi.broker.kafka.errors import Code
from corgi.core.state.consumers import consumer_groups, cursors
from corgi.core.state.consumers.coordinators import kept_in
from corgi.core.state.consumers.cursors import NEW, Cursor, CursorKey, Cursors
from corgi.wire import group_messages as g
from corgi.wire.group_bounds import TOPICS_MAX
from fake_connection import Connection

WIDE = tuple(f"shop-database.public.table_name_{number:013}" for number in range(400))
WIDE_BYTES = len(encode_subscription(WIDE))
SAME_HOME = [name for name in map(str, range(20)) if kept_in(name, PAXOS_GROUPS) == 0]

topic_lists = st.lists(st.sampled_from(["a", "b", "é" * 100]), unique=True).map(tuple)
metadata = st.binary(max_size=8) | st.builds(bytes.__add__, topic_lists.map(encode_subscription), st.binary(max_size=8))


def test_wide_classic_subscription_is_stored_once() -> None:
    world = ManyGroups()
    subscriptions = [encode_subscription(WIDE) + bytes([number]) for number in range(40)]  # as with owned partitions
    joins = [world.start_classic_join("g", one, one) for one in subscriptions]
    answers = [world.result(join) for join in joins]
    assert {one.error for one in answers} == {0}
    assert [one[2] for answer in answers for one in answer.members] == subscriptions
    assert len(world.record("g")) < 2 * WIDE_BYTES
    assert [one.protocols[1][1] for one in decode_record(world.record("g")).members] == subscriptions


def test_wide_native_subscription_is_stored_once_and_survives_a_failover() -> None:
    world = ManyGroups(3)
    assert {world.join("g", f"m{number}", WIDE) for number in range(30)} == {""}
    assert len(world.record("g")) < 2 * WIDE_BYTES
    world.kill(world.coordinator("g").options.node)
    world.run(1.0, 0.02)
    world.elect_leaders()
    assert world.join("g", "late", WIDE) == ""
    assert [one.topics for one in world.at_coordinator(g.DescribeGroup("g")).members] == [WIDE] * 31


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.none() | topic_lists, st.sampled_from(["", "a.*"]))))
def test_native_record_is_within_its_counted_size(changes: list[tuple[str, tuple[str, ...] | None, str]]) -> None:
    group = ConsumerGroup("g", None, 0.0, lambda _: NEW, lambda: 1)
    for member, topics, pattern in changes:
        if topics is None:
            group.remove(member)
        else:
            named = topics[:1] if pattern else ()
            group.heard(KafkaHeartbeat("g", member, 0, topics, pattern=pattern, named=named), Connection(), 0.0)
    stored = StoredGroup(1, 1, group.roster()[1])
    assert set(group.size.subscriptions) == {one.subscription for one in stored.members}
    body = encode_members(stored)
    assert decode_record(body) == stored
    assert len(body) <= group.size.shared_bytes + len(encode_record(StoredGroup(1, 1, ()))) + 1


@given(st.lists(st.tuples(st.sampled_from("abc"), st.lists(metadata, min_size=1, max_size=3)), min_size=1))
def test_classic_record_is_within_its_counted_size(joins: list[tuple[str, list[bytes]]]) -> None:
    group = ClassicGroup(None, 0.0, join_delay_s=1.0)
    for number, (instance, subscriptions) in enumerate(joins):  # a repeated instance replaces its member
        protocols = tuple([(f"p{n}", one) for n, one in enumerate(subscriptions)])
        group.join(Join("", instance, "c", "/h", 9_000, 9_000, "consumer", protocols), f"m{number}", print, 0.0)
    group.expire(1.0)
    group.expire(2.0)
    stored = decode_record(group.record()[1])
    assert isinstance(stored, StoredClassic)
    assert stored.members == tuple([one.stored() for one in group.members.values()])
    assert set(group.size.subscriptions) == {topics_prefix(one) for m in stored.members for _, one in m.protocols}
    assert len(group.record()[1]) <= group.size.shared_bytes + 40


@pytest.mark.parametrize(
    "limits",
    [
        [(coordinator, "MEMBERS_MAX", 2), (classic_group, "MEMBERS_MAX", 2)],
        [(record_sizes, "MEMBERS_BYTES_MAX", WIDE_BYTES * 5 // 2)],
    ],
    ids=["members", "bytes"],
)
def test_full_group_refuses_only_further_members(limits, monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in limits:
        monkeypatch.setattr(*limit)
    world = ManyGroups()
    assert [world.join("native", member, WIDE) for member in "abca"] == ["", "", "too-many-members", ""]
    joins = [world.start_classic_join("classic", encode_subscription(WIDE)) for _ in range(3)]
    assert [code(world.result(join).error) for join in joins] == ["", "", "too-many-members"]


def test_full_record_still_admits_a_known_subscription(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_groups, "GROUP_BYTES_MAX", 2 * WIDE_BYTES)
    world = ManyGroups()
    wanted = [WIDE, WIDE[1:], WIDE]
    assert [world.join("native", f"m{n}", topics) for n, topics in enumerate(wanted)] == ["", "too-many-members", ""]
    joins = [world.start_classic_join("classic", encode_subscription(topics)) for topics in wanted]
    assert [code(world.result(join).error) for join in joins] == ["", "too-many-members", ""]


def test_full_paxos_group_refuses_only_new_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "GROUPS_MAX", 1)
    world = ManyGroups()
    first, second = SAME_HOME[:2]
    assert [world.join(first), world.join(second), world.join(first, "n")] == ["", "too-many-groups", ""]
    assert code(world.result(world.start_classic_join(second)).error) == "too-many-groups"


def test_share_groups_of_a_node_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(share_groups, "GROUPS_MAX", 1)
    world = ManyGroups()
    assert [world.share_join(name) for name in "aba"] == ["", "too-many-groups", ""]


def test_full_partition_is_reported_to_committers_and_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cursors, "CURSORS_MAX", 1)
    world = ManyGroups()
    assert world.kafka_commit("old") == ""
    assert world.kafka_commit("new") == world.native_commit("new") == "too-many-groups"
    refusal = world.at_coordinator(g.GroupHeartbeat("new", "m", 0, ("t",)))
    assert (code(refusal.error), "corgi group delete" in refusal.message) == ("too-many-groups", True)
    assert world.at_coordinator(g.DescribeGroup("new")).members == ()
    assert not world.at_coordinator(g.DeleteGroup("old")).error
    assert world.join("new") == ""


@pytest.mark.parametrize("code_of", ["group_code_of", "consumer_group_code_of", "share_group_code_of"])
def test_kafka_clients_get_permanent_errors_at_the_limits(code_of: str) -> None:
    translate = getattr(kafka_errors, code_of)
    assert translate(BY_CODE["too-many-members"].number) == Code.GROUP_MAX_SIZE_REACHED
    assert translate(BY_CODE["too-many-groups"].number) in (Code.POLICY_VIOLATION, Code.INVALID_REQUEST)


def test_empty_groups_leave_the_coordinators_memory() -> None:
    world = ManyGroups()
    assert world.join("native") == ""
    world.leave("native")
    joined = world.result(world.start_classic_join("classic"))
    world.classic_leave("classic", joined.member)
    world.run(1.0, 0.05)
    assert not any(term.groups or term.classic for term in world.coordinator("native").services.terms.all())
    described = [world.at_coordinator(g.DescribeGroup(name)) for name in ("native", "classic")]
    assert [(one.kind, one.state, one.epoch) for one in described] == [("native", "empty", 2), ("classic", "empty", 2)]
    assert world.result(world.start_classic_join("classic")).generation == 3


def test_new_term_loads_only_groups_with_members() -> None:
    world = ManyGroups()
    active, empty = SAME_HOME[:2]
    assert world.join(active) == world.join(empty) == ""
    world.leave(empty)
    terms = world.coordinator(active).services.terms
    loaded: list[str] = []
    terms.when_begun.append(lambda _, records: loaded.extend(records))
    terms.discard()
    assert world.join(active) == ""
    assert loaded == [active]


def test_captured_cursors_ignore_later_commits() -> None:
    found, key = Cursors(), CursorKey("g", TopicId(100), 0, 0)
    found.put(key, Cursor(version=1))
    captured = found.captured()
    found.put(key, Cursor(version=2))
    found.put(key._replace(group="new"), NEW)
    assert list(captured) == [(key, Cursor(version=1))]


def test_member_may_subscribe_to_many_topics() -> None:
    topics = [f"t{number}" for number in range(TOPICS_MAX + 1)]
    world = ManyGroups()
    assert world.join("g", topics=topics[:-1]) == ""
    with pytest.raises(CorgiError, match="topics"):
        g.GroupHeartbeat("g", "m", 0, tuple(topics)).check()
