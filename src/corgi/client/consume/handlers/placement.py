"""The partition of an exactly-once handler's result.

A result goes to the partition of its key, where publishers put that key's other messages and its tombstone. One that
keeps its input's key, or has none, stays beside its input in a colocated topic, so that its commit takes one phase.
Paxos groups that two topics merely happen to share change the cost of the commit, and not the partition.

There are two exceptions, in which a result stays in its input's partition if that is in the same Paxos group: it keeps
its key and the cluster cannot tell whether the topics are colocated, or the commit cannot take two phases. A compacted
topic refuses a new key in the second case.
"""

import logging

from corgi.base.errors import CorgiError
from corgi.client.core.routing import Routing, TopicRoute

logger = logging.getLogger("corgi.client")
_UNKNOWN = "the cluster does not record whether these older or copied topics are colocated"
_COLOCATE_REMEDY = "create the topic with colocate_with and keep the input's key, or give each result a partition"


class Placement:
    """Chooses partitions for one consumer, and warns once of each topic whose results do not follow their keys."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._warned: set[tuple[str, str]] = set()

    def partition(
        self, source: TopicRoute, input_partition: int, target: TopicRoute, key: bytes | None, input_key: bytes | None
    ) -> int:
        """Return the partition of ``target`` for the result of a message in ``source``. Raises "invalid-argument"."""
        group = source.groups[input_partition]
        is_beside = input_partition < target.partitions and target.groups[input_partition] == group
        colocated = source.is_colocated_with(target)
        if is_beside and colocated and not target.queues and (key is None or key == input_key):
            return input_partition
        if key is None:
            partition = input_partition if is_beside else _nearest(target, group, input_partition)
        elif is_beside and not target.queues and target.partitions > 1:
            partition = self._keyed_or_beside(source, input_partition, target, key, is_new_key=key != input_key)
        else:
            partition = target.keyed[key]
        is_declared = partition == input_partition and colocated
        if target.groups[partition] == group and not is_declared and source.info.settings.in_memory:
            self._warn(source, target, "can be stored only because these memory topics happen to share a Paxos group")
        return partition

    def _keyed_or_beside(
        self, source: TopicRoute, input_partition: int, target: TopicRoute, key: bytes, *, is_new_key: bool
    ) -> int:
        obstacle = self._routing.two_phase_obstacle((source, target))
        if obstacle and is_new_key and target.info.settings.compacted:
            text = f"a result with a new key cannot go to its partition of the table {target.name!r}: {obstacle}"
            hint = "keep the input's key, or use topics with one partition or the default durability"
            raise CorgiError("invalid-argument", text, hint=hint)
        if not is_new_key and source.is_colocated_with(target) is None:
            obstacle = _UNKNOWN
        keyed = target.keyed[key]
        if not obstacle or keyed == input_partition:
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
