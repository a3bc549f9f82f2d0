"""Mutants: deliberate bugs, each against one rule, that the simulator must detect within a given number of seeds."""

from corgi.lab.sim.mutants.backups import BACKUP_MUTANTS
from corgi.lab.sim.mutants.chunks import CHUNK_MUTANTS
from corgi.lab.sim.mutants.classic import CLASSIC_MUTANTS
from corgi.lab.sim.mutants.cleanup import CLEANUP_MUTANTS
from corgi.lab.sim.mutants.clocks import TIME_MUTANTS
from corgi.lab.sim.mutants.compaction import COMPACTION_MUTANTS
from corgi.lab.sim.mutants.consensus import CONSENSUS_MUTANTS
from corgi.lab.sim.mutants.deadlines import DEADLINE_MUTANTS
from corgi.lab.sim.mutants.delays import DELAY_MUTANTS
from corgi.lab.sim.mutants.disasters import DISASTER_MUTANTS
from corgi.lab.sim.mutants.failover import FAILOVER_MUTANTS
from corgi.lab.sim.mutants.filters import FILTER_MUTANTS
from corgi.lab.sim.mutants.founding import FOUNDING_MUTANTS
from corgi.lab.sim.mutants.gaps import GAP_MUTANTS
from corgi.lab.sim.mutants.groups import GROUP_MUTANTS
from corgi.lab.sim.mutants.jobs import JOB_MUTANTS
from corgi.lab.sim.mutants.laziness import LAZINESS_MUTANTS
from corgi.lab.sim.mutants.leases import LEASE_MUTANTS
from corgi.lab.sim.mutants.mirror import MIRROR_MUTANTS
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.mutants.objects import OBJECT_MUTANTS
from corgi.lab.sim.mutants.once import ONCE_MUTANTS
from corgi.lab.sim.mutants.overload import OVERLOAD_MUTANTS
from corgi.lab.sim.mutants.queue_features import QUEUE_FEATURE_MUTANTS
from corgi.lab.sim.mutants.queue_transactions import QUEUE_TRANSACTION_MUTANTS
from corgi.lab.sim.mutants.queues import QUEUE_MUTANTS
from corgi.lab.sim.mutants.reads import READ_MUTANTS
from corgi.lab.sim.mutants.replica_sets import REPLICA_SET_MUTANTS
from corgi.lab.sim.mutants.requests import REQUEST_MUTANTS
from corgi.lab.sim.mutants.results import RESULT_MUTANTS
from corgi.lab.sim.mutants.scopes import SCOPE_MUTANTS
from corgi.lab.sim.mutants.spool import SPOOL_MUTANTS
from corgi.lab.sim.mutants.steering import STEERING_MUTANTS
from corgi.lab.sim.mutants.storage import STORAGE_MUTANTS
from corgi.lab.sim.mutants.transfers import TRANSFER_MUTANTS
from corgi.lab.sim.mutants.users import USER_MUTANTS

__all__ = ["MUTANTS", "Mutant"]

MUTANTS: dict[str, Mutant] = {
    **CONSENSUS_MUTANTS,
    **REPLICA_SET_MUTANTS,
    **STORAGE_MUTANTS,
    **DISASTER_MUTANTS,
    **REQUEST_MUTANTS,
    **GROUP_MUTANTS,
    **TRANSFER_MUTANTS,
    **TIME_MUTANTS,
    **CLASSIC_MUTANTS,
    **DELAY_MUTANTS,
    **DEADLINE_MUTANTS,
    **QUEUE_MUTANTS,
    **QUEUE_FEATURE_MUTANTS,
    **QUEUE_TRANSACTION_MUTANTS,
    **FILTER_MUTANTS,
    **FAILOVER_MUTANTS,
    **LEASE_MUTANTS,
    **JOB_MUTANTS,
    **STEERING_MUTANTS,
    **ONCE_MUTANTS,
    **CLEANUP_MUTANTS,
    **SPOOL_MUTANTS,
    **BACKUP_MUTANTS,
    **FOUNDING_MUTANTS,
    **COMPACTION_MUTANTS,
    **CHUNK_MUTANTS,
    **OBJECT_MUTANTS,
    **USER_MUTANTS,
    **OVERLOAD_MUTANTS,
    **SCOPE_MUTANTS,
    **LAZINESS_MUTANTS,
    **MIRROR_MUTANTS,
    **RESULT_MUTANTS,
    **READ_MUTANTS,
    **GAP_MUTANTS,
}
