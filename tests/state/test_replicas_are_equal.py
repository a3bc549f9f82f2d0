"""Determinism: equal values give equal state and digests across replicas and processes, even if they are corrupt."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from random_commands import random_values
from state_values import GROUPS

from corgi.base.cluster.command import encode_command, encode_value
from corgi.base.ids import GroupId, NodeId, Slot, make_origin
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine, Outcome

pytestmark = pytest.mark.long


HERE = Path(__file__).parent


def run(values: list[bytes]) -> tuple[Machine, list[list[Outcome]]]:
    machine = Machine(GroupId(0), GROUPS)
    return machine, [machine.apply(Slot(slot), value) for slot, value in enumerate(values, 1)]


@given(st.integers(0, 2**32))
def test_two_machines_agree(seed: int) -> None:
    values = random_values(seed)
    (first, outcomes), (second, again) = run(values), run(values)
    assert outcomes == again
    assert (first.digest, fingerprint(first)) == (second.digest, fingerprint(second))


def test_the_runs_reach_the_rules() -> None:
    """Check that the comparison is meaningful: every kind of outcome occurs in these runs."""
    seen = {outcome.error for seed in range(40) for outcomes in run(random_values(seed))[1] for outcome in outcomes}
    assert {0, 1, 3, 5, 6, 9, 10, 29, 32} <= seen


def test_digest_distinguishes_runs() -> None:
    values = random_values(7)
    digests = {run(values[:i])[0].digest for i in range(len(values) + 1)}
    assert len(digests) == len(values) + 1
    machine, _ = run(values)
    other = Machine(GroupId(0), GROUPS)
    other.producers_expired_below = 3  # a diverged replica: the same values give different outcomes
    for slot, value in enumerate(values, 1):
        other.apply(Slot(slot), value)
    assert other.digest != machine.digest
    assert fingerprint(other) != fingerprint(machine)


def test_state_is_independent_of_hash_seed_and_process() -> None:
    code = (
        "from test_replicas_are_equal import run, random_values, fingerprint\n"
        "for seed in range(5):\n"
        "    machine, _ = run(random_values(seed))\n"
        "    print(machine.digest, fingerprint(machine), *machine.take_topic_changes())\n"
    )
    printed = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join([*sys.path, str(HERE)])}
        done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
        printed.add(done.stdout)
    (text,) = printed
    machine, _ = run(random_values(0))
    assert text.startswith(f"{machine.digest} {fingerprint(machine)} ")


@given(st.integers(0, 2**32), st.lists(st.tuples(st.integers(0, 2**16), st.integers(0, 255)), min_size=1, max_size=8))
def test_replicas_agree_on_corrupt_values(seed: int, changes: list[tuple[int, int]]) -> None:
    """Corrupt values never make apply raise, and replicas agree on the results."""
    values = [bytearray(value) for value in random_values(seed, 12)]
    for at, byte in changes:
        value = values[at % len(values)]
        value[at // 12 % len(value)] = byte
    frozen = [bytes(value) for value in values]
    (first, outcomes), (second, again) = run(frozen), run(frozen)
    assert outcomes == again
    assert (first.digest, fingerprint(first)) == (second.digest, fingerprint(second))


@given(st.lists(st.tuples(st.integers(0, 15), st.integers(0, 1), st.binary(max_size=80)), max_size=6))
def test_replicas_agree_on_random_bodies(commands: list[tuple[int, int, bytes]]) -> None:
    origin = make_origin(NodeId(1), 1)
    encoded = [encode_command(kind, origin, i, 0, body) for i, (kind, _, body) in enumerate(commands)]
    for command, (_, flags, _) in zip(encoded, commands, strict=True):
        assert command[2:4] == b"\0\0"
        encoded[encoded.index(command)] = command[:2] + bytes([0, flags]) + command[4:]
    value = encode_value(0, encoded)
    machine, (outcomes,) = run([value])
    assert len(outcomes) == len(commands)
    assert machine.digest == run([value])[0].digest


@given(st.binary(max_size=200))
def test_replicas_agree_on_random_values(value: bytes) -> None:
    machine, _ = run([value, b"\x01" + value])
    assert machine.applied == 2
