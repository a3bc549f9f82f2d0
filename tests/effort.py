"""The number of random cases per test: reduced in `make check`, and raised in `make campaign`."""

import os

CAMPAIGN = os.environ.get("CAMPAIGN") == "1"
PROFILE = os.environ.get("HYPOTHESIS_PROFILE", "campaign" if CAMPAIGN else "default")
QUICK_DIVISOR = 5


def cases(count: int) -> int:
    """Return ``count``, or a fifth of it under the `quick` profile."""
    return max(1, count // QUICK_DIVISOR) if PROFILE == "quick" else count
