"""The number of random cases per test: reduced in `make check`, full in `make test`."""

import os

PROFILE = os.environ.get("HYPOTHESIS_PROFILE", "default")
QUICK_DIVISOR = 5


def cases(count: int) -> int:
    """Return ``count``, or a fifth of it under the `quick` profile."""
    return max(1, count // QUICK_DIVISOR) if PROFILE == "quick" else count
