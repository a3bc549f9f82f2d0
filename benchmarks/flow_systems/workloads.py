"""The five flows that are compared with Restate. ``corgi_flows`` and ``restate_flows`` each define them."""

from typing import NamedTuple

CHAIN_STEPS = 20
FAN_CHILDREN = 50


class Workload(NamedTuple):
    """A flow returns its argument plus ``added``. ``callers`` each start one after the other."""

    title: str
    added: int
    callers: int


WORKLOADS = {
    "single": Workload("One job", 0, 64),
    "three": Workload("Three steps", 3, 64),
    "chain": Workload("Twenty steps", CHAIN_STEPS, 64),
    "child": Workload("A child between two steps", 3, 64),
    "fan": Workload("Fifty children", FAN_CHILDREN, 4),
}


async def increment(number: int) -> int:
    return number + 1
