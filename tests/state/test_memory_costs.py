"""The costs in the manual's sizing table, measured with tracemalloc."""

import gc
import tracemalloc
from collections.abc import Callable

import memory_structures as structures
import pytest

Builder = Callable[[int], object]


def bytes_of(build: Builder, count: int) -> int:
    """Return the memory that is freed with the result of ``build``. Other threads may allocate during the build."""
    tracemalloc.start()
    try:
        built = build(count)
        gc.collect()
        size = tracemalloc.get_traced_memory()[0]
        del built
        gc.collect()
        return size - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.long
@pytest.mark.parametrize(
    ("build", "count", "bytes_max"),
    [
        (structures.partitions, 200, 1_600),
        (structures.key_index, 65_536, 0.15),
        (structures.small_runs, 10, 3_000),
        (structures.trace_index, 2_000, 9),
        (structures.aborted, 2_000, 36),
        (structures.settled, 500_000, 0.15),
        (structures.retries, 2_000, 36),
        (structures.producers, 500, 650),
        (structures.timers, 1_000, 49),
        (structures.dedup_ids, 1_000, 58),
    ],
)
def test_further_item_costs_what_the_manual_says(build: Builder, count: int, bytes_max: float) -> None:
    build(10)  # imports and caches do not count
    small, large = (bytes_of(build, size) for size in (count, 3 * count))
    assert 0 < (large - small) / (2 * count) <= bytes_max
