"""The focus on transactional clients."""

from collections.abc import Mapping
from typing import ClassVar

from corgi.lab.sim.focus.scenario import Scenario


class Transactions(Scenario):
    """The general transaction workload, alone."""

    workloads: ClassVar[Mapping[str, object]] = {"transactions": True}
    calm_s = 1.5
    checks = ("torn-transaction",)
