"""The costs in the manual's sizing table, measured with the structures of ``benchmarks/growth.py``."""

import runpy
from pathlib import Path

import pytest

GROWTH = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks" / "growth.py"))
BYTES_MAX = {
    "partitions with one batch": (200, 1_600),
    "messages in the key index": (65_536, 0.15),
    "small runs of the key index": (10, 3_000),
    "settlements in the trace index": (2_000, 9),
    "aborted transactions, few producers": (2_000, 36),
    "settled, one in 10,000 stuck": (500_000, 0.15),
    "retry table entries": (2_000, 36),
    "producers of a partition": (500, 450),
    "pending timers": (1_000, 49),
    "deduplication IDs": (1_000, 58),
}


@pytest.mark.long
@pytest.mark.parametrize("name", BYTES_MAX)
def test_further_item_costs_what_the_manual_says(name: str) -> None:
    (count, bytes_max), (build, _) = BYTES_MAX[name], GROWTH["STRUCTURES"][name]
    build(10)
    small, large = (GROWTH["bytes_of"](build, size) for size in (count, 3 * count))
    assert (large - small) / (2 * count) <= bytes_max
