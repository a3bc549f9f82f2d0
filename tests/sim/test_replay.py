"""Determinism: a seed reproduces its run in another process, under another hash seed, and with or without tracing."""

import gc
import os
import subprocess
import sys

import pytest

from corgi.lab.sim.run import Options, run_seed
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

SEED = 6
# Enable every kind of client.
GROUPS = Options(groups=True, transactions=True, classic=True, queues=True, short=True)
PROGRAM = f"from corgi.lab.sim.run import *; print(run_seed({SEED}, {GROUPS}).trace_hash)"


def hash_elsewhere(hash_seed: str) -> str:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=True)
    return done.stdout.strip()


@pytest.mark.extended
def test_a_seed_gives_one_trace_hash_under_any_hash_seed() -> None:
    here = run_seed(SEED, GROUPS, trace=True)
    assert hash_elsewhere("4711") == here.trace_hash
    assert len(here.transcript) > 1000


@pytest.mark.campaign
def test_other_seeds_give_other_traces() -> None:
    assert run_seed(SEED, GROUPS).trace_hash != run_seed(SEED + 1, GROUPS).trace_hash


@pytest.mark.campaign
def test_run_leaks_no_state() -> None:
    """A leak would add up, because thousands of seeds run in one process."""
    before = {id(one): one for one in gc.get_objects() if isinstance(one, World)}  # left by other tests
    for seed in (21, 23):
        run_seed(seed, GROUPS)
        gc.collect()
        assert not [one for one in gc.get_objects() if isinstance(one, World) and id(one) not in before], seed
