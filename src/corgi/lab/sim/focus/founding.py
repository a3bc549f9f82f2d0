"""The focus on nodes that start with empty disks."""

from collections.abc import Mapping
from dataclasses import replace
from random import Random
from typing import ClassVar, override

from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.focus.scenario import Scenario


class EmptyDisks(Scenario):
    """Any set of disks is missing while transactional clients work."""

    workloads: ClassVar[Mapping[str, object]] = {"transactions": True}
    fault_kinds = ("empty-start",)
    calm_s = 2.5
    checks = ("founded-twice",)

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, nodes=chance.choice((3, 3, 5)))
