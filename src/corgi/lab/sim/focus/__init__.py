"""Focuses: short runs of one workload, selected with ``corgi sim --focus NAME``.

To add one, subclass ``Scenario`` in a module of this package and list it here.
"""

from corgi.lab.sim.focus.clocks import Clocks
from corgi.lab.sim.focus.compaction import Compaction
from corgi.lab.sim.focus.coordinators import Coordinators
from corgi.lab.sim.focus.durations import Durations
from corgi.lab.sim.focus.exceptions import Exceptions
from corgi.lab.sim.focus.filters import Filters
from corgi.lab.sim.focus.founding import EmptyDisks
from corgi.lab.sim.focus.gaps import Gaps
from corgi.lab.sim.focus.growth import Growth
from corgi.lab.sim.focus.idle import Idle
from corgi.lab.sim.focus.leases import LeaseRules
from corgi.lab.sim.focus.limping import Limping
from corgi.lab.sim.focus.majority_damage import MajorityDamage
from corgi.lab.sim.focus.mirror import Mirroring
from corgi.lab.sim.focus.objects import Objects
from corgi.lab.sim.focus.overload import Overload
from corgi.lab.sim.focus.queue_transactions import QueueTransactions
from corgi.lab.sim.focus.queues import Failovers
from corgi.lab.sim.focus.reads import Reads, ReadsAndMoves
from corgi.lab.sim.focus.recovery import Recovery
from corgi.lab.sim.focus.results import Results
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.focus.standby import Standby
from corgi.lab.sim.focus.starved import Starved
from corgi.lab.sim.focus.steering import Steering
from corgi.lab.sim.focus.store_faults import StoreFaults
from corgi.lab.sim.focus.time_lookups import TimeLookups
from corgi.lab.sim.focus.transactions import Transactions
from corgi.lab.sim.focus.users import Users
from corgi.lab.sim.focus.voters import Voters

__all__ = ["ALL", "FOCUSES", "Scenario"]

ALL = "all"  # selects the focuses in turn, by the seed

FOCUSES: dict[str, type[Scenario]] = {
    "compaction": Compaction,
    "idle": Idle,
    "queue-failovers": Failovers,
    "leases": LeaseRules,
    "steering": Steering,
    "time-lookups": TimeLookups,
    "transactions": Transactions,
    "empty-disks": EmptyDisks,
    "users": Users,
    "starved": Starved,
    "limping": Limping,
    "mirror": Mirroring,
    "coordinators": Coordinators,
    "voters": Voters,
    "majority-damage": MajorityDamage,
    "recovery": Recovery,
    "clocks": Clocks,
    "durations": Durations,
    "standby": Standby,
    "objects": Objects,
    "store-faults": StoreFaults,
    "growth": Growth,
    "exceptions": Exceptions,
    "queue-transactions": QueueTransactions,
    "overload": Overload,
    "results": Results,
    "filters": Filters,
    "reads": Reads,
    "reads-and-moves": ReadsAndMoves,
    "gaps": Gaps,
}
