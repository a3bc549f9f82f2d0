"""Focuses: short runs of one workload, selected with ``corgi sim --focus NAME``.

To add one, subclass ``Scenario`` in a module of this package and list it here.
"""

from corgi.sim.focus.scenario import Scenario
from corgi.sim.focus.transactions import Transactions

__all__ = ["FOCUSES", "Scenario"]

FOCUSES: dict[str, type[Scenario]] = {
    "transactions": Transactions,
}
