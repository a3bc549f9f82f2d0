"""The rule that ends a broker's warm-up for one workload."""

from collections.abc import Mapping, Sequence

ROUNDS = 3
SPREAD = 1.10  # the largest of the last ROUNDS figures, divided by the smallest
COMPILING_MAX = 0.10  # of the broker's CPU time. While a JVM compiles, its rounds can agree and still improve later.


def settled(rounds: Sequence[Mapping[str, float]], gauge: str) -> bool:
    """Return whether the last rounds agree on the figure ``gauge``, and the broker has all but stopped compiling."""
    values = [figures[gauge] for figures in rounds[-ROUNDS:] if gauge in figures]
    if len(values) < ROUNDS:
        return False
    return max(values) <= SPREAD * min(values) and rounds[-1].get("compiling", 0.0) <= COMPILING_MAX
