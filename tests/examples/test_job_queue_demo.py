"""The job queue demo: its verification rejects bad runs, and a small real run passes."""

import json
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

DEMO = Path(__file__).resolve().parents[2] / "examples" / "demo"
sys.path.insert(0, str(DEMO))

import job_queue  # noqa: E402
from job_audit import DiskUsage, Job, Run  # noqa: E402 - a script's folder, not a package
from job_worker import DONE, FAILED, REJECTED, Attempt  # noqa: E402


def good() -> Run:
    """Two flights of one aircraft, of which the first is retried, and a cancelled flight of another."""
    return Run(
        jobs=[Job(b"N1", b"a", (0, 0)), Job(b"N2", b"b", (0, 1)), Job(b"N1", b"c", (0, 2))],
        attempts=[
            Attempt(1.0, 0, 0, 1, FAILED),
            Attempt(1.1, 0, 1, 1, REJECTED),
            Attempt(2.0, 0, 0, 2, DONE),
            Attempt(3.0, 0, 2, 1, DONE),
        ],
        dead_letters=Counter([b"b"]),
        traces={(0, 0): ["failed", "done"], (0, 1): ["dead"], (0, 2): ["done"]},
        disk=DiskUsage(10, 100, 20),
    )


def skip_a_flight(run: Run) -> None:
    run.attempts.pop()


def overtake_a_retry(run: Run) -> None:
    run.attempts[3] = run.attempts[3]._replace(time=1.5)


def store_a_dead_letter_twice(run: Run) -> None:
    run.dead_letters[b"b"] = 2


def trace_a_dead_letter_as_done(run: Run) -> None:
    run.traces[0, 1] = ["done"]


def omit_a_failure_from_a_trace(run: Run) -> None:
    run.traces[0, 0] = ["done"]


def keep_the_disk_space(run: Run) -> None:
    run.disk = DiskUsage(10, 100, 90)


BAD = {
    skip_a_flight: "neither handled nor dead-lettered",
    overtake_a_retry: "before the previous flight",
    store_a_dead_letter_twice: "neither handled nor dead-lettered",
    trace_a_dead_letter_as_done: "traces do not match",
    omit_a_failure_from_a_trace: "traces do not match",
    keep_the_disk_space: "disk space did not come back",
}


def test_a_good_run_has_no_problems() -> None:
    assert good().problems() == []


@pytest.mark.parametrize("spoil", BAD, ids=lambda spoil: spoil.__name__)
def test_a_bad_run_is_reported(spoil: Callable[[Run], None]) -> None:
    run = good()
    spoil(run)
    [problem] = run.problems()
    assert BAD[spoil] in problem


def test_small_run_survives_a_killed_worker_and_leader(monkeypatch, capsys) -> None:
    monkeypatch.setattr(sys, "argv", ["job_queue.py", "--flights", "1500", "--megabytes", "40", "--output", "json"])
    assert job_queue.main() == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["flights"], result["traces"], result["dead_letters"]) == (1500, 1500, 12)
    assert result["failed_attempts"] > 50
    assert result["killed_node"] in (1, 2, 3)
