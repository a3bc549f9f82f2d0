"""When a leader's stopwatch starts."""

import asyncio

import pytest

from corgi.base.cluster.command import CommandKind, encode_value
from corgi.broker.paxos_groups.stopwatch import Stopwatch
from waiting import eventually

FIRST, SECOND, RECOVERED = (encode_value(number, []) for number in range(3))


def test_leader_that_has_applied_all_slots_continues_from_the_last_one():
    stopwatch = Stopwatch()
    stopwatch.applied(RECOVERED, 100, leading=False)
    stopwatch.begin_term(follows_applied=True)
    assert (stopwatch.running, stopwatch.proposed_at) == (True, 100)
    stopwatch.proposed(FIRST, 300)
    stopwatch.applied(FIRST, 310, leading=True)
    assert stopwatch.applied_at == 300


def test_leader_with_open_slots_starts_when_its_first_value_is_applied():
    stopwatch = Stopwatch()
    stopwatch.begin_term(follows_applied=False)
    stopwatch.proposed(FIRST, 300)
    stopwatch.proposed(SECOND, 5_000)
    stopwatch.applied(RECOVERED, 5_100, leading=True)
    assert (stopwatch.running, stopwatch.applied_at) == (False, 5_100)
    stopwatch.applied(FIRST, 5_200, leading=True)
    stopwatch.applied(SECOND, 5_210, leading=True)
    assert (stopwatch.running, stopwatch.applied_at, stopwatch.proposed_at) == (True, 5_200, 5_200)


@pytest.mark.long
@pytest.mark.virtual_cluster(nodes=3)
async def test_deposed_leader_forgets_the_values_that_were_not_chosen(virtual_cluster):
    nodes = virtual_cluster.nodes
    number = next(one for one in nodes.members if nodes.process_of(one).node.groups[0].replica.leading)
    node = nodes.process_of(number).node
    group = node.groups[0]
    virtual_cluster.cut_off(number)
    node.submit(group.id, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
    await asyncio.sleep(10)
    assert group.stopwatch._in_flight
    virtual_cluster.heal()
    await eventually(lambda: not group.stopwatch._in_flight)
    assert not group.replica.leading
