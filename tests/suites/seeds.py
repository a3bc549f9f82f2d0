"""Fixed seeds for the order of the tests, for ``random`` and for Hypothesis. Only `make campaign` draws fresh ones."""

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from effort import CAMPAIGN, PROFILE

SEED = 1
EXAMPLES = {"quick": 20, "default": 50, "campaign": 200, "deep": 5_000}
FRESH_EXAMPLES = PROFILE in ("campaign", "deep")

settings.register_profile(
    PROFILE,
    max_examples=EXAMPLES[PROFILE],
    derandomize=not FRESH_EXAMPLES,
    database=None,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile(PROFILE)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if not CAMPAIGN and getattr(config.option, "randomly_seed", None) == "default":
        config.option.randomly_seed = SEED
    if not FRESH_EXAMPLES:
        # Hypothesis also draws constants from the imported modules, which depend on the tests that a worker ran before.
        pytest.MonkeyPatch().setattr(providers, "_get_local_constants", providers.Constants)
