"""Fixed seeds of the job model, and its known failures."""

import re
from pathlib import Path

import pytest

from effort import CAMPAIGN
from model import shrinking
from model.jobs.run import JobRun
from model.known_failures import KNOWN, is_triggered
from model.runs import STEPS
from model.states import Mismatch
from suites.known_issues import expect

SEEDS = range(1, 56 if CAMPAIGN else 21)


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
@pytest.mark.parametrize("seed", [*SEEDS, 753479478])  # the last reaches an age limit inside a chunk
def test_program_follows_the_manual(seed):
    explore(seed, STEPS)


def test_each_avoided_failure_is_a_known_issue():
    source = Path(__file__).read_text(encoding="utf-8")
    assert set(re.findall(r'known_issue\("([\w-]+)"\)', source)) == set(KNOWN)


def check_known_failure(known):
    """A race occurs only with some seeds."""
    for seed in range(1, 21):
        try:
            JobRun.check(*known.steps, seed=seed, features=known.features, partitions=known.partitions)
        except Mismatch as mismatch:
            if known.rule not in str(mismatch):
                raise
            expect(known.rule, "no mismatch")
