"""The partition of an exactly-once result, and what it costs to choose."""

from types import SimpleNamespace

import pytest

from corgi.base.errors import CorgiError
from corgi.base.limits import GROUPS_MAX
from corgi.client.consume.handlers.placement import Placement
from corgi.client.core.routing import TopicRoute
from corgi.wire.messages import TopicInfo

KEYS = [b"key-%d" % number for number in range(20)]
PLACEMENT = Placement(SimpleNamespace(two_phase_obstacle=lambda _: ""))


def route(topic, *, anchor, **config):
    return TopicRoute(TopicInfo(f"topic-{topic}", topic, (0, 1, 2, 3), config, family=(GROUPS_MAX + anchor, 4, 0)))


def test_colocated_result_stays_with_its_input_without_hashing_its_key():
    source, target = route(1000, anchor=0), route(1001, anchor=0)
    assert {PLACEMENT.partition(source, 2, target, key, key) for key in KEYS} == {2}
    assert not target.keyed


@pytest.mark.parametrize("options", [{"anchor": 4}, {"anchor": 0, "queues": "true"}], ids=["unrelated", "queues"])
def test_other_results_follow_their_keys(options):
    source, target = route(1000, anchor=0), route(1001, **options)
    assert [PLACEMENT.partition(source, 2, target, key, key) for key in KEYS] == [target.keyed[key] for key in KEYS]


@pytest.mark.parametrize("input_key", [b"order", None])
def test_colocated_result_with_a_new_key_follows_that_key(input_key):
    source, target = route(1000, anchor=0), route(1001, anchor=0)
    assert all(PLACEMENT.partition(source, 2, target, key, input_key) == target.keyed[key] for key in KEYS)


def test_table_without_two_phases_refuses_every_new_key():
    placement = Placement(SimpleNamespace(two_phase_obstacle=lambda _: "it is a memory topic"))
    source, target = route(1000, anchor=0), route(1001, anchor=0, cleanup="compact")
    for key in KEYS:
        assert placement.partition(source, 2, target, key, key) == 2
        with pytest.raises(CorgiError, match="new key"):
            placement.partition(source, 2, target, key, b"order")
