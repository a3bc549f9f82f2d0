"""The partition of an exactly-once result, and what it costs to choose."""

from types import SimpleNamespace

import pytest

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
    assert {PLACEMENT.partition(source, 2, target, key) for key in KEYS} == {2}
    assert not target.keyed


@pytest.mark.parametrize("options", [{"anchor": 4}, {"anchor": 0, "queues": "true"}], ids=["unrelated", "queues"])
def test_other_results_follow_their_keys(options):
    source, target = route(1000, anchor=0), route(1001, **options)
    assert [PLACEMENT.partition(source, 2, target, key) for key in KEYS] == [target.keyed[key] for key in KEYS]
