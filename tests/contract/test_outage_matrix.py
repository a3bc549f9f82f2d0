"""Every cell of the outage tables in the guides of Celery, Django, Dramatiq and Taskiq.

``make integration`` gives each of Celery's sends one result backend in each outage, and ``make contract`` all three.
"""

import os
from pathlib import Path

import pytest
from contract_drivers import drivers_named
from contract_fleet import Fleet
from outage_matrix import IN_TASKS, OUTAGES, Matrix, cells_of

SELECTED = os.environ.get("CONTRACT", "")
pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.extended]


def test_every_cell_of_the_outage_tables_is_true(tmp_path: Path) -> None:
    frameworks = sorted(IN_TASKS.keys() & {driver.prefix for driver in drivers_named(SELECTED or "all")})
    cells = [cell for outage in OUTAGES for cell in cells_of(outage, frameworks, in_full=bool(SELECTED))]
    with Fleet.running(tmp_path, []) as fleet, Matrix.running(fleet, cells) as matrix:
        faults = [fault for outage in OUTAGES if cells for fault in matrix.play(outage)]
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)
