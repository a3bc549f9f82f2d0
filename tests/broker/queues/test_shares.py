"""Kafka share groups on three nodes: which member gets which message, and how long it stays locked."""

from collections.abc import Sequence

import pytest
from tests.broker.queues.share_cluster import GROUP, TOPIC, Member, ShareCluster

from corgi.base.errors import NOT_LEADER, OK, CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.job_headers import EXPIRES_AT, PRIORITY
from corgi.base.jobs.queue_controls import ControlChange
from corgi.base.records import encode_batch
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.share import codes_of
from corgi.broker.queues.shares.sessions import (
    ACCEPT,
    GAP,
    REJECT,
    RELEASE,
    RENEW,
    RequestedPartition,
    SharePart,
    ShareRequest,
)
from corgi.broker.service.group_settings import LOCK
from corgi.core.state.queues import settled_sets
from corgi.wire.queue_messages import ControlQueues
from fake_connection import Connection

pytestmark = pytest.mark.long


@pytest.fixture
def inbox() -> ShareCluster:
    world = ShareCluster(queues="true")
    world.publish(b"a", b"a", b"b", b"a", b"c", b"b")
    world.read_keys()
    return world


def test_members_get_one_message_per_queue_until_they_acknowledge(inbox: ShareCluster) -> None:
    one, two = Member(inbox, "one"), Member(inbox, "two")
    assert (one.ask(), one.has) == ("", {0: 1, 2: 1, 4: 1})
    assert (two.ask(), two.has) == ("", {})
    assert (one.ask({0: ACCEPT, 4: ACCEPT}), one.has) == ("", {2: 1, 1: 1})
    assert (one.ask({2: ACCEPT}, fetch=False), two.ask(), two.has) == ("", "", {5: 1})
    assert inbox.left() == [1, 3, 5]


def test_group_beyond_the_limit_gets_an_error_that_clients_show(inbox: ShareCluster, monkeypatch) -> None:
    monkeypatch.setattr(settled_sets, "SETS_MAX", 1)
    assert Member(inbox, "one").ask() == ""
    late = Member(inbox, "late", group="other")
    assert late.ask() == "too-many-groups"
    assert codes_of(late.answered[0][0])[0] == Code.POLICY_VIOLATION
    assert Member(inbox, "two").ask() == ""


def test_only_members_without_messages_wait_in_a_fetch(inbox: ShareCluster) -> None:
    one, two = Member(inbox, "one"), Member(inbox, "two")
    one.ask()
    assert two.ask(wait_s=5.0) == "nothing yet"
    assert one.ask(wait_s=5.0) == "", "some clients acknowledge only after this response"
    inbox.publish(b"d")
    assert (two.taken(), two.has) == ("", {6: 1})


def test_member_between_fetches_passes_on_its_wakeup(inbox: ShareCluster) -> None:
    Member(inbox, "busy").ask()
    for number in range(5):
        Member(inbox, f"pausing {number}").ask(wait_s=0.0)
    waiting = Member(inbox, "waiting")
    assert waiting.ask(wait_s=30.0) == "nothing yet"
    inbox.publish(b"d")
    assert waiting.answered
    assert (waiting.taken(), waiting.has) == ("", {6: 1})


def test_release_redelivers_and_reject_dead_letters(inbox: ShareCluster) -> None:
    one = Member(inbox, "one")
    one.ask()
    one.ask({0: RELEASE, 2: REJECT, 4: GAP})  # answered once the dead-letter topic exists
    inbox.run(1.0)
    assert (one.taken(), one.has) == ("", {0: 2, 4: 2})
    assert (one.ask(), one.has) == ("", {0: 2, 4: 2, 5: 1})
    assert inbox.left() == [0, 1, 3, 4, 5]
    topics = inbox.nodes[inbox.leader()].services.router.topics
    dead = topics.by_name["inbox.dead.app"]
    for node in inbox.nodes.values():
        assert node.groups[GROUP].machine.partitions[TopicId(dead.topic), 0].end == 1


def test_a_message_that_is_never_acknowledged_is_dead_lettered_when_its_last_lock_expires() -> None:
    world = ShareCluster(queues="true")
    world.publish(b"a", b"a")
    world.read_keys()
    world.configure({LOCK: "1000"})
    for attempt in range(1, 6):
        one = Member(world, f"member {attempt}")
        one.ask()
        assert one.has == {0: attempt}
        world.run(1.2, step=0.05)
    assert world.left() == [1]
    assert len(world.stored_records("inbox.dead.app")) == 1


def test_a_lock_can_be_renewed(inbox: ShareCluster) -> None:
    one, two = Member(inbox, "one"), Member(inbox, "two")
    one.ask()
    inbox.run(20.0, step=0.1)
    assert one.ask({0: RENEW}, fetch=False) == ""
    inbox.run(11.0, step=0.1)
    two.ask()
    assert two.has == {2: 2, 4: 2}
    assert one.ask({0: ACCEPT}, fetch=False) == ""
    assert one.ask({2: ACCEPT}, fetch=False) == "not-delivered"


def test_new_leader_does_not_deliver_locked_messages(inbox: ShareCluster) -> None:
    one, two = Member(inbox, "one"), Member(inbox, "two")
    one.ask()
    inbox.kill(inbox.leader())
    inbox.run(3.0)
    inbox.publish(b"a", b"d")
    assert (two.ask(wait_s=1.0), two.has) == ("", {7: 1})
    inbox.run(31.0, step=0.1)
    assert (two.ask(), two.has) == ("", {7: 2, 0: 2, 2: 2, 4: 2})


@pytest.mark.parametrize("late", ["close", "release", "renew"])
def test_a_replaced_leader_cannot_shorten_the_locks_of_its_successor(inbox: ShareCluster, late: str) -> None:
    one, two, three = (Member(inbox, name) for name in ("one", "two", "three"))
    assert inbox.configure({LOCK: "15000"}) == ""
    one.ask()
    inbox.run(14.0, step=0.1)
    old = inbox.leader()
    others = [node for node in inbox.nodes if node != old]
    for other in others:
        inbox.partition(old, other)
    request = one.request({0: RELEASE if late == "release" else RENEW}, fetch=False)
    if late == "close":
        request = one.request(fetch=False, epoch=-1)
    inbox.nodes[old].services.shares.exchange(one.client, request, one.answered.append)  # type: ignore[arg-type]
    inbox.run(3.0)
    assert inbox.leader() != old
    assert (two.ask(wait_s=1.0), two.has) == ("", {0: 2, 2: 2, 4: 2})
    for other in others:  # the old leader now forwards what it could not log
        inbox.heal(old, other)
    inbox.run(1.0)
    inbox.kill(inbox.leader())
    inbox.run(12.5, step=0.05)  # past the renewed lock of `one`, but not past those of `two`
    inbox.publish(b"d")
    assert (three.ask(wait_s=1.0), three.has) == ("", {6: 1})


def test_acknowledgements_are_atomic(inbox: ShareCluster) -> None:
    one = Member(inbox, "one")
    one.ask()
    assert one.ask({0: ACCEPT, 1: ACCEPT}, fetch=False) == "not-delivered"
    assert inbox.left() == [0, 1, 2, 3, 4, 5]


def test_closing_a_session_releases_its_messages_and_their_deliveries_count(inbox: ShareCluster) -> None:
    one, two = Member(inbox, "one"), Member(inbox, "two")
    one.ask()
    one.ask({0: ACCEPT}, fetch=False, epoch=-1)
    two.ask()
    assert two.has == {1: 1, 2: 2, 4: 2}


def test_member_can_reconnect_on_another_connection(inbox: ShareCluster) -> None:
    one, two = Member(inbox, "one"), Member(inbox, "two")
    one.ask()
    one.client.closed = True
    inbox.nodes[inbox.leader()].client_closed(one.client)  # type: ignore[arg-type]
    one.client = Connection()
    assert one.ask({0: ACCEPT}) == ""
    one.client.closed = True
    inbox.nodes[inbox.leader()].client_closed(one.client)  # type: ignore[arg-type]
    inbox.run(4.0)
    two.ask()
    assert two.has == {1: 2, 2: 2, 4: 2}


def test_acknowledgement_from_another_history_settles_nothing(inbox: ShareCluster) -> None:
    """The member has received offset 5 before a recovery, and acknowledges it in its old session and in a new one."""
    member = Member(inbox, "old")
    with pytest.raises(CorgiError, match="no share session"):
        member.ask({5: ACCEPT}, epoch=5)
    member.ask(epoch=0)
    assert member.ask({5: ACCEPT}, fetch=False) == "not-delivered"
    assert inbox.left() == [0, 1, 2, 3, 4, 5]


def test_session_epochs_are_checked(inbox: ShareCluster) -> None:
    one = Member(inbox, "one")
    with pytest.raises(CorgiError, match="no share session"):
        one.ask(epoch=3)
    one.ask()
    with pytest.raises(CorgiError, match="is 1, not 2"):
        one.ask(epoch=2)
    one.ask()


def test_plain_topic_delivers_messages_independently() -> None:
    world = ShareCluster()
    world.publish(None, b"a", b"a")
    one, two = Member(world, "one"), Member(world, "two")
    assert (one.ask(), one.has) == ("", {}), "a new group starts at the end of the log"
    world.publish(None, b"a", b"a")
    assert (one.ask(), one.has) == ("", {3: 1, 4: 1, 5: 1})
    assert (two.ask(), two.has) == ("", {})
    assert (one.ask({4: ACCEPT, 3: RELEASE}), one.has) == ("", {3: 2, 5: 1}), "redelivered at once"


def test_new_session_keeps_the_members_locks(inbox: ShareCluster) -> None:
    one, two = Member(inbox, "one"), Member(inbox, "two")
    one.ask()
    one.epoch = 0
    assert (one.ask(), one.has) == ("", {0: 1, 2: 1, 4: 1})
    assert (two.ask(), two.has) == ("", {})
    assert (one.ask({0: ACCEPT}), one.has) == ("", {1: 1, 2: 1, 4: 1})


def test_isolated_leader_delivers_nothing_after_a_late_write(inbox: ShareCluster) -> None:
    old = inbox.leader()
    one, two = Member(inbox, "one"), Member(inbox, "two")
    others = [node for node in inbox.members if node != old]
    for other in others:
        inbox.partition(old, other)
    assert one.ask() == "nothing yet"
    inbox.run(3.0)
    node = next(number for number in others if inbox.nodes[number].groups[GROUP].replica.leading)
    inbox.nodes[node].services.shares.exchange(two.client, two.request(), two.answered.append)  # type: ignore[arg-type]
    inbox.run(0.5)
    assert (two.taken(), two.has) == ("", {0: 1, 2: 1, 4: 1})
    inbox.cut.clear()
    for other in others:
        inbox.connect(old, other)
    inbox.run(5.0)
    assert (one.taken(), one.has) in (("not-leader", {}), ("timeout", {}))


@pytest.mark.parametrize("second", [1, -1], ids=["asks again", "leaves"])
def test_request_that_overtakes_a_join_leaks_no_locks(inbox: ShareCluster, second: int) -> None:
    """A new group must first be recorded in the log. Until then, the member is not registered at the partition."""
    told: list[Sequence[SharePart]] = []
    shares = inbox.nodes[inbox.leader()].services.shares

    def ask(member: str, epoch: int) -> None:
        request = ShareRequest("new", member, epoch, [RequestedPartition(TOPIC, 0)], (), epoch >= 0, 10, 1 << 20)
        shares.exchange(Connection(), request, told.append)  # type: ignore[arg-type]

    ask("one", 0)
    ask("one", second)
    inbox.run(0.5)
    if second > 0:
        ask("one", -1)
        inbox.run(0.5)
    told.clear()
    ask("other", 0)
    inbox.run(0.5)
    [[part]] = told
    assert [one.first for one in part.acquired] == [0, 2, 4]


@pytest.mark.parametrize(("kind", "error"), [(ACCEPT, OK), (REJECT, NOT_LEADER)])
def test_a_stopping_leader_confirms_only_the_acknowledgements_that_it_logs(
    inbox: ShareCluster, monkeypatch: pytest.MonkeyPatch, kind: int, error: int
) -> None:
    member = Member(inbox, "one")
    member.ask()
    shares = inbox.nodes[inbox.leader()].services.shares
    with monkeypatch.context() as patched:
        patched.setattr(shares._acquisition, "read", lambda *_: False)  # the next messages need a disk read
        shares.exchange(member.client, member.request({0: kind}), member.answered.append)  # type: ignore[arg-type]
    member.answered.clear()
    shares._led.stopping()
    inbox.run(0.5)
    [[part]] = member.answered
    assert (part.ack_error, 0 in inbox.left()) == (error, bool(error))


def test_a_fetch_that_the_next_one_ends_still_logs_its_acknowledgements(
    inbox: ShareCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member(inbox, "one")
    member.ask()
    with monkeypatch.context() as patched:
        patched.setattr(inbox.nodes[inbox.leader()].services.shares._acquisition, "read", lambda *_: False)
        assert member.ask({0: ACCEPT}) == "nothing yet"
    inbox.nodes[inbox.leader()].services.shares.exchange(member.client, member.request(), member.answered.append)  # type: ignore[arg-type]
    inbox.run(0.5)
    assert 0 not in inbox.left()
    assert [one.first for [part] in member.answered for one in part.acquired] == [1]


def test_members_observe_priorities_expiry_and_pauses() -> None:
    world = ShareCluster(queues="true", priorities="2")
    headers = [[], [(PRIORITY, b"1")], [(PRIORITY, b"1"), (EXPIRES_AT, b"1")], [(PRIORITY, b"1")], []]
    world.publish_batch(encode_batch([(None, b"v", some, 0) for some in headers]))
    world.read_keys()
    one = Member(world, "one")
    assert (one.ask(), one.has) == ("", {1: 1, 3: 1})
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=True)))
    one.ask({1: ACCEPT, 3: ACCEPT})
    assert (one.has, world.left()) == ({}, [0, 4])
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    assert (one.ask(), one.has) == ("", {0: 1, 4: 1})


def test_key_concurrency_gives_a_member_several_messages_of_a_key_and_their_locks_survive_a_failover() -> None:
    world = ShareCluster(queues="true")
    world.publish(*[b"a"] * 8)
    world.read_keys()
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(key_concurrency=3)))
    one = Member(world, "one")
    assert (one.ask(), one.has) == ("", {0: 1, 1: 1, 2: 1})
    assert (one.ask({0: ACCEPT, 1: RELEASE, 2: ACCEPT}), one.has) == ("", {1: 2, 3: 1, 4: 1})
    world.kill(world.leader())
    world.run(2.0)
    two = Member(world, "two")
    assert two.ask() == ""
    assert not two.has.keys() & one.has.keys()
    assert world.left() == [1, 3, 4, 5, 6, 7]
