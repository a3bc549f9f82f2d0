"""The partition of an exactly-once handler's result.

A result goes to the partition of its key, unless its topic was declared to be colocated with the input. Paxos groups
that two topics merely happen to share change the cost of the commit, and not the partition.

A colocated result is not moved to the partition of its key, because programs keep state for each partition that way.

There are two exceptions, in which a result stays in its input's partition if that is in the same Paxos group:
the cluster cannot tell whether the topics are colocated, or the commit cannot take two phases.
"""

import logging

from corgi.client.core.routing import Routing, TopicRoute

logger = logging.getLogger("corgi.client")
_UNKNOWN = "the cluster does not record whether these older or copied topics are colocated"
_COLOCATE_REMEDY = "create the topic with colocate_with, or give each result a partition"


class Placement:
    """Chooses partitions for one consumer, and warns once of each topic whose results do not follow their keys."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._warned: set[tuple[str, str]] = set()

    def partition(self, source: TopicRoute, input_partition: int, target: TopicRoute, key: bytes | None) -> int:
        """Return the partition of ``target`` for the result of a message in ``input_partition`` of ``source``."""
        group = source.groups[input_partition]
        is_beside = input_partition < target.partitions and target.groups[input_partition] == group
        colocated = source.is_colocated_with(target)
        if is_beside and colocated and not target.queues:
            return input_partition
        partition = self._choose(source, input_partition, target, key, is_beside=is_beside)
        is_declared = partition == input_partition and colocated
        if target.groups[partition] == group and not is_declared and source.info.settings.in_memory:
            self._warn(source, target, "can be stored only because these memory topics happen to share a Paxos group")
        return partition

    def _choose(
        self, source: TopicRoute, input_partition: int, target: TopicRoute, key: bytes | None, *, is_beside: bool
    ) -> int:
        if key is None:
            return input_partition if is_beside else _nearest(target, source.groups[input_partition], input_partition)
        keyed = target.keyed[key]
        if target.queues or not is_beside or keyed == input_partition:
            return keyed
        is_unknown = source.is_colocated_with(target) is None
        obstacle = _UNKNOWN if is_unknown else self._routing.two_phase_obstacle((source, target))
        if not obstacle:
            return keyed
        self._warn(source, target, f"go to the partition of their input, and not to that of their key: {obstacle}")
        return input_partition

    def _warn(self, source: TopicRoute, target: TopicRoute, problem: str) -> None:
        if (source.name, target.name) not in self._warned:
            self._warned.add((source.name, target.name))
            logger.warning("the results of %r in %r %s; %s", source.name, target.name, problem, _COLOCATE_REMEDY)


def _nearest(target: TopicRoute, group: int, input_partition: int) -> int:
    """Return a partition for a result without a key, if possible in the input's Paxos group."""
    near = [number for number, of in enumerate(target.groups) if of == group]
    return near[input_partition % len(near)] if near else input_partition % target.partitions
