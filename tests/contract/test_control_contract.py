"""Every control, in every state, against every adapter with its default settings: one cluster, and one worker for each.

``make integration`` plays a few of them, and of the ending scenarios. ``make contract`` plays all, for the frameworks
that CONTRACT selects.
"""

import os
from collections.abc import Callable, Iterator
from itertools import starmap

import pytest
from contract_controls import EFFECTS, FRAMEWORKS, GUIDE, Control, State, current_guide
from contract_drivers import CONTROL_DRIVERS
from contract_fleet import Fleet
from control_scenarios import scenario_of
from ending_scenarios import SCENARIOS, database_restart

SELECTED = os.environ.get("CONTRACT", "")
DRIVERS = [driver for driver in CONTROL_DRIVERS if driver.name in SELECTED.split(",")] or CONTROL_DRIVERS
QUICK = [(State.FAILING, Control.CANCEL), (State.DELAYED, Control.RUN_NOW), (State.READY, Control.PURGE)]
IS_FULL = SELECTED == "all" or DRIVERS is not CONTROL_DRIVERS
Scenario = Callable[[Fleet], None]
FULL_PARTS = [[scenario] for scenario in (*starmap(scenario_of, EFFECTS), *SCENARIOS)]
QUICK_PART = [*starmap(scenario_of, QUICK), database_restart]
PARTS = FULL_PARTS if IS_FULL else [QUICK_PART]  # one test, so that only one pytest worker has a fleet


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Fleet.running(tmp_path_factory.mktemp("controls"), DRIVERS) as running:
        yield running


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("scenarios", PARTS, ids=lambda scenarios: "-".join(one.__name__ for one in scenarios))
def test_frameworks_report_the_effect_of_each_control(fleet: Fleet, scenarios: list[Scenario]) -> None:
    reports = []
    for scenario in scenarios:
        reports += [f"=== {name} in {scenario.__name__}\n{report}" for name, report in fleet.play(scenario).items()]
    if reports:
        pytest.fail("\n\n".join(reports), pytrace=False)


def test_matrix_is_complete() -> None:
    assert len(EFFECTS) == len(State) * len(Control)
    assert {driver.prefix for driver in CONTROL_DRIVERS} == FRAMEWORKS.keys()


def test_guide_has_the_current_tables() -> None:
    assert GUIDE.read_text() == current_guide(), "run: python tests/contract/contract_controls.py"
