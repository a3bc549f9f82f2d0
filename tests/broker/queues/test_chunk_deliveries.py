"""Jobs that were published one at a time are delivered as slices of their chunk."""

from dataclasses import replace

import pytest
from share_cluster import GROUP, TOPIC, Member, ShareCluster

from corgi.base.records import encode_batch
from corgi.broker.queues.shares.sessions import ACCEPT, RELEASE
from corgi.wire.queue_messages import SettleMessages

pytestmark = pytest.mark.long


JOBS = 80
BATCH_BYTES = len(encode_batch([(None, b"v", (), 0)]))


def merge(world):
    for node in world.nodes.values():
        node.options = replace(node.options, chunking_bytes=40 * BATCH_BYTES, chunking_batches_min=4)
        node.options = replace(node.options, chunking_after_s=0.5)
    world.run(3.0, 0.02)
    log = world.nodes[world.leader()].groups[GROUP].machine.partitions[TOPIC, 0]
    assert log.entry(0).chunk
    assert log.entry(0).records >= 30


@pytest.fixture(params=[{}, {"queues": "true", "keyless": "true"}], ids=["plain", "keyless"])
def world(request):
    world = ShareCluster(**request.param)
    assert world.configure({"share.auto.offset.reset": "earliest"}) == ""
    for _ in range(JOBS):
        world.publish(None)
    merge(world)
    return world


def test_consecutive_jobs_are_one_buffer(world):
    member = Member(world, "one")
    member.records_max = 25
    assert (member.ask(wait_s=0.02), list(member.has)) == ("", list(range(25)))
    assert len(member.answered[0][0].buffers) == 1


@pytest.mark.parametrize("bytes_max", [1, BATCH_BYTES * 7 + 5, 1 << 20])
def test_slices_keep_the_byte_limit_and_skip_what_others_hold(world, bytes_max):
    holder, member, seen = Member(world, "holder"), Member(world, "one"), []
    holder.ask(wait_s=0.02)
    holder.ask(dict.fromkeys((0, 1, 2, 5, 6, 8), RELEASE), fetch=False)
    member.records_max, member.bytes_max = 30, bytes_max
    for _ in range(JOBS):
        assert member.ask(dict.fromkeys(member.has, ACCEPT), wait_s=0.02) == ""
        assert len(member.has) <= max(bytes_max // BATCH_BYTES, 1)
        seen += member.has
    assert sorted([*seen, *holder.has]) == list(range(JOBS))


def test_removed_jobs_are_not_part_of_a_slice(monkeypatch):
    monkeypatch.setattr("corgi.broker.topics.reclaim_pass.WASTE_BYTES_MIN", 1)
    world = ShareCluster(queues="true", keyless="true", cleanup="settled", cleanup_groups="other")
    for _ in range(JOBS):
        world.publish(None)
    merge(world)
    world.ask(SettleMessages(TOPIC, 0, "other", tuple(range(5, 35))))
    world.run(15.0, 0.02)
    member = Member(world, "one")
    member.records_max = 38
    assert (member.ask(wait_s=0.02), list(member.has)) == ("", [0, 1, 2, 3, 4, 35, 36, 37])
