"""Members that acknowledge and fetch in separate requests: the next lease shares the acknowledgement's slot."""

import pytest
from tests.broker.queues.share_cluster import GROUP, TOPIC, Member, ShareCluster

from corgi.base.jobs.job_headers import EXPIRES_AT
from corgi.base.jobs.queue_controls import ControlChange
from corgi.base.records import encode_batch
from corgi.broker.queues.shares.sessions import ACCEPT
from corgi.broker.service.group_settings import LOCK
from corgi.wire.queue_messages import ControlQueues

pytestmark = pytest.mark.long

NEXT = dict.fromkeys(range(4, 6), 1)


def accept_all(member):
    assert member.ask(dict.fromkeys(member.has, ACCEPT), fetch=False) == ""


def slot(world):
    return world.nodes[world.leader()].groups[GROUP].machine.applied


def start(world):
    """Return a member that holds the offsets 2 and 3, and has shown that it fetches soon after it acknowledges."""
    member = Member(world, "busy")
    member.records_max = 2
    world.read_keys()
    member.ask()
    accept_all(member)
    assert (member.ask(), member.has) == ("", {2: 1, 3: 1})
    return member


def rest(world):
    other = Member(world, "other")
    for _ in range(3):  # members share a short backlog
        other.ask()
    return other.has


@pytest.fixture(params=[[None] * 8, [b"%d" % key for key in range(8)]], ids=["keyless", "keyed"])
def world(request):
    world = ShareCluster(queues="true", keyless="true")
    world.publish(*request.param)
    return world


def test_acknowledgement_and_fetch_take_one_slot(world):
    member, before = start(world), slot(world)
    accept_all(member)
    assert (member.ask(), member.has) == ("", NEXT)
    assert slot(world) == before + 1
    assert world.left() == [4, 5, 6, 7]


@pytest.mark.parametrize("instead", ["pauses", "closes", "reopens", "wants fewer"])
def test_messages_that_are_not_collected_lose_no_delivery(world, instead):
    member = start(world)
    accept_all(member)
    if instead == "closes":
        member.ask(fetch=False, epoch=-1)
    elif instead == "reopens":
        member.ask(epoch=0)
    elif instead == "wants fewer":
        member.records_max = 1
        member.ask()
        assert len(member.has) == 1
    world.run(0.25)
    others = rest(world)
    assert others.keys().isdisjoint(member.has)
    assert others | member.has == dict.fromkeys(range(4, 8), 1)


def test_slow_member_gets_nothing_in_advance(world):
    member = start(world)
    accept_all(member)
    world.run(0.3)
    member.ask()
    accept_all(member)
    before = slot(world)
    world.run(0.3)
    assert slot(world) == before, "nothing is returned"


def test_collected_messages_are_locked_for_the_full_time(world):
    assert world.configure({LOCK: "1000"}) == ""
    member = start(world)
    accept_all(member)
    member.ask()
    world.run(0.92)
    assert member.ask(dict.fromkeys(NEXT, ACCEPT), fetch=False) == ""


def test_pause_withholds_messages_that_were_fetched_in_advance(world):
    member = start(world)
    accept_all(member)
    assert not world.request(ControlQueues(TOPIC, 0, "app", ControlChange(paused=True)), run_s=0.02).error
    assert (member.ask(), member.has) == ("", {})


def test_message_that_expires_before_the_fetch_is_not_delivered():
    world = ShareCluster(queues="true", keyless="true")
    world.publish(*[None] * 4)
    member = start(world)
    now_ms = world.clock.wall_ms()
    world.publish_batch(encode_batch([(None, b"v", [(EXPIRES_AT, b"%d" % (now_ms + 1_000))], now_ms)] * 2))
    world.run((now_ms + 970 - world.clock.wall_ms()) / 1000)
    accept_all(member)
    assert (member.ask(), member.has) == ("", {})


def test_new_leader_delivers_messages_that_were_fetched_in_advance(world):
    member = start(world)
    accept_all(member)
    world.kill(world.leader())
    world.run(3.0)
    member.epoch = 0
    assert (member.ask(), member.has) == ("", NEXT)
