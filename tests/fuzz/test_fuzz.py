"""Fuzz tests: no external input may cause a crash, a hang or excessive memory use.

Hypothesis mutates valid inputs. The files in ``corpus/TARGET`` are deliberately malformed or were found by fuzzing, and
are tested on every run. For longer, coverage-guided runs, use ``python tests/fuzz/fuzz_with_atheris.py TARGET`` (see
CONTRIBUTING).
"""

import time
import tracemalloc
from functools import cache
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.errors import CorgiError
from fuzz.mutations import EDITS, Edit, mutated
from fuzz.targets import TARGETS, Target, probe

pytestmark = pytest.mark.long

CORPUS = Path(__file__).parent / "corpus"
CPU_S_MAX = 3.0  # per input, on a slow machine with allocation tracing
FILES = sorted(path for path in CORPUS.glob("*/*") if path.is_file())
FILE_BYTES_MAX = 64 * 1024


@cache
def samples(name: str) -> list[bytes]:
    return TARGETS[name].samples()


def bounded(target: Target, data: bytes) -> CorgiError | None:
    """Run ``probe`` with time and memory limits. A length field must never cause an allocation of the claimed size."""
    bytes_max = target.memory + 64 * len(data)
    found, peak, cpu_s = probed(target, data)
    if peak > bytes_max or cpu_s >= CPU_S_MAX:  # measure again, to exclude imports and other tests' garbage
        found, peak, cpu_s = probed(target, data)
    assert peak <= bytes_max, f"{peak} bytes for an input of {len(data)}"
    assert cpu_s < CPU_S_MAX
    return found


def probed(target: Target, data: bytes) -> tuple[CorgiError | None, int, float]:
    """Return the result of ``probe``, its peak memory use and its CPU time."""
    began = time.thread_time()
    tracemalloc.start()
    try:
        return probe(target, data), tracemalloc.get_traced_memory()[1], time.thread_time() - began
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", TARGETS)
def test_valid_inputs_are_accepted(name: str) -> None:
    target = TARGETS[name]
    assert [bounded(target, sample) for sample in samples(name)] == [None] * len(samples(name))


@pytest.mark.parametrize("name", TARGETS)
@given(data=st.data())
def test_mutated_inputs_are_accepted_or_refused(name: str, data: st.DataObject) -> None:
    target = TARGETS[name]
    sample = data.draw(st.sampled_from(samples(name)))
    bounded(target, mutated(sample, data.draw(EDITS)))


@pytest.mark.parametrize("name", TARGETS)
@given(junk=st.binary(max_size=400))
def test_random_inputs_are_accepted_or_refused(name: str, junk: bytes) -> None:
    bounded(TARGETS[name], junk)


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_corpus_inputs_are_accepted_or_refused(path: Path) -> None:
    bounded(TARGETS[path.parent.name], path.read_bytes())


def test_the_corpus_is_small_and_has_something_for_every_target() -> None:
    assert {path.parent.name for path in FILES} == set(TARGETS)
    assert [path.name for path in FILES if path.stat().st_size > FILE_BYTES_MAX] == []
    assert sum(path.stat().st_size for path in FILES) < 512 * 1024


def test_undocumented_errors_and_large_allocations_are_detected() -> None:
    def careless(data: bytes) -> None:
        bytearray(int.from_bytes(data[:4]))
        raise CorgiError("timeout")

    target = Target("careless", list, careless, ("malformed-frame",))
    with pytest.raises(CorgiError, match="timeout"):
        bounded(target, b"")
    allowed = Target("careless", list, careless, ("timeout",))
    with pytest.raises(AssertionError, match="bytes for an input of 4"):
        bounded(allowed, (64 * 1024 * 1024).to_bytes(4))


@pytest.mark.parametrize(
    ("edit", "result"),
    [
        (Edit("flip", 0, 1, 0), b"\x01\0\0\0"),
        (Edit("set", 32768, 2, 0x0102), b"\0\0\x01\x02"),
        (Edit("add", 0, 4, -1), b"\xff\xff\xff\xff"),
        (Edit("cut", 16384, 1, 0), b"\0"),
        (Edit("drop", 0, 3, 0), b"\0"),
        (Edit("repeat", 0, 1, 0), b"\0\0\0\0\0"),
        (Edit("insert", 65536, 1, 7), b"\0\0\0\0" + bytes(7) + b"\x07"),
    ],
)
def test_mutations_work_as_specified(edit: Edit, result: bytes) -> None:
    assert mutated(bytes(4), [edit]) == result
