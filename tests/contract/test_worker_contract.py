"""The worker contract: the same scenarios for every way to consume a queue, with real worker processes.

``make integration`` runs the quick scenarios. ``make contract`` sets CONTRACT=all and runs every scenario. CONTRACT can
also list drivers, as in ``CONTRACT=taskiq,run pytest tests/contract -k poison``.
"""

import os
from collections.abc import Callable, Iterator

import pytest
from contract_drivers import DRIVERS, drivers_named
from contract_fleet import Fleet
from contract_scenarios import SCENARIOS, leader_killed, purged, sigterm

SELECTED = os.environ.get("CONTRACT", "")
pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.extended]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Fleet.running(tmp_path_factory.mktemp("contract"), drivers_named(SELECTED)) as running:
        yield running


# The quick scenarios are one test, so that parallel pytest workers do not each start a fleet.
@pytest.mark.parametrize(
    "scenarios",
    [[scenario] for scenario in SCENARIOS] if SELECTED else [[purged, leader_killed, sigterm]],
    ids=lambda scenarios: "-".join(scenario.__name__ for scenario in scenarios),
)
def test_workers_keep_the_contract(fleet: Fleet, scenarios: list[Callable[[Fleet], None]]) -> None:
    fleet.check(*scenarios)


def test_exemptions_name_scenarios() -> None:
    assert {name for driver in DRIVERS for name in driver.exempt} <= {scenario.__name__ for scenario in SCENARIOS}
