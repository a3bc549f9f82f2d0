"""The seeds of `make model` that once failed."""

from pathlib import Path

import pytest

from model import known_failures
from model.choice import model_of

LINES = Path(__file__).with_name("seeds.txt").read_text(encoding="utf-8").splitlines()
FAILED_ONCE = [int(line.split()[0]) for line in LINES if not line.startswith("#")]


def pytest_generate_tests(metafunc):
    metafunc.parametrize("seed", FAILED_ONCE or [1])


@pytest.mark.campaign
def test_formerly_failing_seed_passes(seed):
    assert model_of(seed).explore(seed, known_failures.is_triggered, without=["defaults"]).failure is None
