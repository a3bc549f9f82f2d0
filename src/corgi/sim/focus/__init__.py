"""Focuses: short runs of one workload, selected with ``corgi sim --focus NAME``.

To add one, subclass ``Scenario`` in a module of this package and list it here.
"""

from corgi.sim.focus.clocks import Clocks
from corgi.sim.focus.compaction import Compaction
from corgi.sim.focus.coordinators import Coordinators
from corgi.sim.focus.durations import Durations
from corgi.sim.focus.exceptions import Exceptions
from corgi.sim.focus.filters import Filters
from corgi.sim.focus.founding import EmptyDisks
from corgi.sim.focus.gaps import Gaps
from corgi.sim.focus.growth import Growth
from corgi.sim.focus.idle import Idle
from corgi.sim.focus.leases import LeaseRules
from corgi.sim.focus.limping import Limping
from corgi.sim.focus.majority_damage import MajorityDamage
from corgi.sim.focus.mirror import Mirroring
from corgi.sim.focus.objects import Objects
from corgi.sim.focus.overload import Overload
from corgi.sim.focus.queue_transactions import QueueTransactions
from corgi.sim.focus.queues import Failovers
from corgi.sim.focus.reads import Reads, ReadsAndMoves
from corgi.sim.focus.recovery import Recovery
from corgi.sim.focus.results import Results
from corgi.sim.focus.scenario import Scenario
from corgi.sim.focus.standby import Standby
from corgi.sim.focus.starved import Starved
from corgi.sim.focus.steering import Steering
from corgi.sim.focus.store_faults import StoreFaults
from corgi.sim.focus.time_lookups import TimeLookups
from corgi.sim.focus.transactions import Transactions
from corgi.sim.focus.users import Users
from corgi.sim.focus.voters import Voters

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
