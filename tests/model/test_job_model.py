"""Fixed seeds of the job model, and its known failures."""

import re

import pytest

from model import shrinking
from model.jobs.run import JobRun
from model.known_failures import KNOWN, is_triggered
from model.runs import STEPS
from model.states import Mismatch


def explore(seed, length):
    run = JobRun.explore(seed, is_triggered, length=length)
    if run.failure:
        pytest.fail(shrinking.describe(shrinking.shrink(run)), pytrace=False)
    assert run.is_conclusive
    assert len(run.taken) > length / 2


@pytest.mark.parametrize("seed", range(101, 105))
def test_short_program_follows_the_manual(seed):
    explore(seed, 20)


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(1, 56), 753479478])  # the last reaches an age limit inside a chunk
def test_program_follows_the_manual(seed):
    explore(seed, STEPS)


@pytest.mark.long
def test_known_failures_still_occur():
    for known in KNOWN.values():  # without parameters, because an empty list would count as a skip
        with pytest.raises(Mismatch, match=re.escape(known.rule)):
            check_with_several_seeds(known)


def check_with_several_seeds(known):
    """A race occurs only with some seeds."""
    for seed in range(1, 21):
        JobRun.check(*known.steps, seed=seed, features=known.features, partitions=known.partitions)
