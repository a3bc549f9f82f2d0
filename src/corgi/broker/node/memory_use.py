"""An estimate of a node's memory by use, from the sizes of its tables. It visits no message or table entry.

The constants are approximations for 64-bit CPython. ``tests/state/test_memory_costs.py`` measures the real costs.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from corgi.base.cluster.memory import OTHER, USES
from corgi.base.ids import GroupId
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.node.node import Node
from corgi.broker.paxos_groups.group import Group
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.service.steps import in_steps
from corgi.core.state.partitions.blocks import BLOCK_BATCHES, ENTRY_BYTES
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import FULL, PIECE, Settled

PARTITION_BYTES = 700
BLOCK_BYTES = 700  # of an index, without its entries
PRODUCER_BYTES = 600  # in one partition
PRODUCER_NAME_BYTES = 200
ABORTED_BYTES = 33
ABORTING_PRODUCER_BYTES = 190
TIMER_BYTES = 45
ENDED_TIMER_BYTES = 35
DEDUP_ID_BYTES = 55
SETTLED_SET_BYTES = 300
PIECE_BYTES = PIECE * 4 // 30  # an int stores 30 bits in four bytes
FULL_PIECE_BYTES = 70
RETRY_BYTES = 33
RUN_BYTES = 2_400
RUN_BLOCK_BYTES = 32
TRACE_POSTING_BYTES = 8

Sizes = dict[str, int]


def no_sizes() -> Sizes:
    """Return zero bytes for each use that ``estimate`` counts."""
    return {use: 0 for use in USES if use != OTHER}


class StateSizes:
    """The sizes of the Paxos groups' states. ``changed`` returns the groups that must be measured again."""

    def __init__(self, changed: Callable[[], Sequence[Group]]) -> None:
        self._changed = changed
        self._by_group: dict[GroupId, Sizes] = {}
        self._total = no_sizes()

    def add_to(self, sizes: Sizes) -> Iterator[None]:
        """Add the bytes of all states, in short steps."""
        for group in self._changed():
            measured = no_sizes()
            yield from _add_state(measured, group)
            before = self._by_group.get(group.id, {})
            self._by_group[group.id] = measured
            for use, size in measured.items():
                self._total[use] += size - before.get(use, 0)
            yield
        for use, size in self._total.items():
            sizes[use] += size


def estimate(node: Node, sizes: Sizes, states: StateSizes | None = None) -> Iterator[None]:
    """Add the bytes of each use to ``sizes``, in short steps. The node may run between them.

    Without ``states`` from an earlier estimate, all Paxos groups are measured.
    """
    services = node.services
    sizes["value_caches"] += node.values.tail.cached_bytes + node.values.objects.size
    sizes["value_caches"] += services.delivering.values.cached_bytes + services.led_partitions.cached_bytes
    sizes["value_caches"] += services.queue_files.cache.bytes + services.boundaries.cached_bytes
    postings = sum(index.postings + len(index.live.segment.postings) for index in services.traces.indexes)
    sizes["trace_indexes"] += postings * TRACE_POSTING_BYTES
    yield from (states or StateSizes(node.groups.copy)).add_to(sizes)
    indexes = (indexer.index for indexer in list(services.key_indexes.indexers.values()))
    yield from in_steps(indexes, partial(_add_key_index, sizes))
    works = (work for part in list(services.led_partitions.partitions.values()) for work in list(part.works.values()))
    yield from in_steps(works, partial(_add_dispatcher, sizes))


def _add_state(sizes: Sizes, group: Group) -> Iterator[None]:
    machine = group.machine
    sizes["slot_tables"] += group.slots.memory_bytes
    sizes["timers"] += len(machine.timers.by_id) * TIMER_BYTES + len(machine.timers.history) * ENDED_TIMER_BYTES
    sizes["producer_names"] += len(machine.producer_names.by_producer) * PRODUCER_NAME_BYTES
    sizes["dedup_ids"] += len(machine.dedup_ids) * DEDUP_ID_BYTES
    yield from in_steps(list(machine.partitions.values()), partial(_add_partition, sizes))
    sets = (one for by_group in list(machine.settled.by_partition.values()) for one in list(by_group.values()))
    yield from in_steps(sets, partial(_add_settled, sizes))


def _add_partition(sizes: Sizes, log: PartitionLog) -> None:
    blocks = math.ceil(log.count / BLOCK_BATCHES)
    sizes["partition_indexes"] += PARTITION_BYTES + blocks * BLOCK_BYTES + log.count * ENTRY_BYTES
    sizes["producers"] += len(log.producers) * PRODUCER_BYTES
    if log.transactions is not None:
        sizes["aborted_transactions"] += log.transactions.aborted_count * ABORTED_BYTES
        sizes["aborted_transactions"] += log.transactions.aborting_producers * ABORTING_PRODUCER_BYTES


def _add_settled(sizes: Sizes, settled: Settled) -> int:
    pieces = sum([FULL_PIECE_BYTES if bits is FULL else PIECE_BYTES for bits in settled.pieces.values()])
    sizes["settlements"] += SETTLED_SET_BYTES + pieces + len(settled.tries) * RETRY_BYTES
    return 1 + len(settled.pieces) // 100


def _add_dispatcher(sizes: Sizes, work: GroupConsumers) -> None:
    sizes["dispatchers"] += work.dispatch.memory_bytes


def _add_key_index(sizes: Sizes, index: KeyIndex) -> int:
    sizes["key_indexes"] += index.tail.memory_bytes
    for run in index.runs:
        sizes["key_indexes"] += RUN_BYTES + run.blocks * RUN_BLOCK_BYTES + len(run.unsaved or b"")
    return 1 + len(index.runs) // 10
