"""Sagas, transactions, names, mailboxes, patches and debouncing agree with a ledger, through faults and moves."""

import pytest

from effort import CAMPAIGN
from model.business.run import BusinessRun
from model.steps import MOVES

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(1, 201) if CAMPAIGN else [1, 2, 3, 5, 8])
def test_processes_agree_with_the_ledger(seed, tmp_path):
    BusinessRun(seed, tmp_path).check()


@pytest.mark.parametrize("seed", range(1, 9 if CAMPAIGN else 2))
@pytest.mark.parametrize("move", MOVES)
def test_processes_continue_in_another_cluster(move, seed, tmp_path):
    BusinessRun(seed, tmp_path, move).check()
