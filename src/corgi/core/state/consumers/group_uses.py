"""How consumer groups use a partition with queues: as queue workers, or as subscribers that read it by offset.

The two kinds keep their progress apart, in a settled set and in cursors. Under one name, each would get every job.
"""

from corgi.base.errors import CorgiError
from corgi.core.state.consumers.cursors import Cursor, Cursors
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled_sets import SettledSets
from corgi.core.state.queues.settlement_records import SettledKey


def has_workers_state(sets: SettledSets, key: SettledKey) -> bool:
    """Return whether a worker or an operator has started a group as one of queue workers."""
    settled = sets.find(key)
    return settled is not None and not settled.unstarted


def is_used(cursor: Cursor) -> bool:
    """Return whether a subscriber owns a cursor, or has committed an offset in it."""
    return bool(cursor.member) or cursor.offset >= 0


def has_offsets(cursors: Cursors, key: SettledKey) -> bool:
    """Return whether a group's subscribers have been assigned a partition, or have committed an offset in it."""
    return any(map(is_used, cursors.in_partition(*key).values()))


def has_other_groups(sets: SettledSets, cursors: Cursors, log: PartitionLog, group: str) -> bool:
    """Return whether any other consumer group expects the partition's future messages."""
    place = log.topic, log.partition
    if any(name != group for name in (*log.settings.named_groups, *log.filters)):
        return True
    if any(name != group and not one.unstarted for name, one in sets.by_partition.get(place, {}).items()):
        return True
    return any(name != group for name, _ in cursors.by_partition.get(place, ()))


def check_first_worker(cursors: Cursors, key: SettledKey) -> None:
    """Raise CorgiError "inconsistent-protocol" if a group that has no workers' state yet has subscribed."""
    if has_offsets(cursors, key):
        text = f"the consumer group {key.group!r} reads this topic by offset, so queue workers would repeat its jobs"
        raise CorgiError("inconsistent-protocol", f"{text}; give them another group name, or see: corgi group create")


def check_subscriber(sets: SettledSets, cursors: Cursors, key: SettledKey) -> None:
    """Raise CorgiError "inconsistent-protocol" if a group has queue workers, or only their state."""
    settled = sets.find(key)
    if settled is not None and (settled.workers or not (settled.unstarted or has_offsets(cursors, key))):
        raise beside_workers(key.group, "this topic")


def beside_workers(group: str, where: str) -> CorgiError:
    """Return the refusal of a subscriber."""
    text = f"the consumer group {group!r} has queue workers in {where}, so a subscriber would repeat its jobs"
    return CorgiError("inconsistent-protocol", f"{text}; give it another group name")
