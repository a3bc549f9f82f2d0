"""The worker contract: the same scenarios for every way to consume a queue, with real worker processes.

``make integration`` runs the quick scenarios. ``make contract`` sets CONTRACT=all and runs every scenario. CONTRACT can
also list drivers, as in ``CONTRACT=taskiq,run pytest tests/contract -k poison``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

import pytest
from contract_drivers import DRIVERS, Driver
from contract_fleet import Fleet
from contract_scenarios import SCENARIOS, leader_killed, purged, sigterm

SELECTED = os.environ.get("CONTRACT", "")
pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.extended]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    by_name = {driver.name: driver for driver in DRIVERS}
    drivers = DRIVERS if SELECTED in ("", "all") else [by_name[name] for name in SELECTED.split(",")]
    drivers = [driver for driver in drivers if driver.quick or SELECTED]
    with Fleet.running(tmp_path_factory.mktemp("contract"), drivers) as running:
        yield running


# The quick scenarios are one test, so that parallel pytest workers do not each start a fleet.
@pytest.mark.parametrize(
    "scenarios",
    [[scenario] for scenario in SCENARIOS] if SELECTED else [[purged, leader_killed, sigterm]],
    ids=lambda scenarios: "-".join(scenario.__name__ for scenario in scenarios),
)
def test_workers_keep_the_contract(fleet: Fleet, scenarios: list[Callable[[Fleet], None]]) -> None:
    reports = []
    for scenario in scenarios:
        failures = fleet.play(scenario)
        verdicts = [f"{team.driver.name}={_verdict(team.driver, scenario.__name__, failures)}" for team in fleet.teams]
        print(f"\n{scenario.__name__:16}", *verdicts, end=" ")  # noqa: T201 - the matrix that make contract shows
        reports += [f"=== {name} in {scenario.__name__}\n{report}" for name, report in failures.items()]
    if reports:
        pytest.fail("\n\n".join(reports), pytrace=False)


def test_exemptions_name_scenarios() -> None:
    assert {name for driver in DRIVERS for name in driver.exempt} <= {scenario.__name__ for scenario in SCENARIOS}


def _verdict(driver: Driver, scenario: str, failures: dict[str, str]) -> str:
    if scenario in driver.exempt:
        return f"exempt ({driver.exempt[scenario]})"
    return "FAILED" if driver.name in failures else "ok"
