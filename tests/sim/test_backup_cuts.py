"""Backup cuts in the simulator, with all faults enabled."""

import pytest

from corgi.lab.sim.run import Options, run_seed

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("seed", "sets"), [(1, False), (3, False), (6, True)])
@pytest.mark.extended
def test_cuts_are_consistent_and_complete_under_faults(seed: int, sets: bool) -> None:
    options = Options(backups=True, transactions=True, sets=sets, queues=False, groups=False, classic=False, short=True)
    result = run_seed(seed, options)
    assert result.violations == []
    assert result.coverage["backup_groups_read"] > 0
