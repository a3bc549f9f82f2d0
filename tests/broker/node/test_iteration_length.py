"""The work per event loop iteration is bounded at any scale, because the longest iteration delays all other work."""

import pytest

from large_worlds import WORLDS
from whole_node import WholeNode, lines

pytestmark = pytest.mark.long

SIZE = 500
LINES_MAX = 112_000  # Python lines per iteration: about five milliseconds


@pytest.mark.parametrize(
    "world", [pytest.param(name, marks=[pytest.mark.campaign] if name == "consumer groups" else []) for name in WORLDS]
)
@pytest.mark.extended
def test_iterations_stay_short_in_a_large_cluster(world: str) -> None:
    node = WholeNode(cost=lines)
    took = {step: node.measure(work) for step, work in WORLDS[world](node, SIZE)}
    assert {step: count for step, count in took.items() if count > LINES_MAX} == {}
