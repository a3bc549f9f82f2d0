"""Checks of the outcomes of submitted jobs, and of the callbacks of batches.

Each job has a unique name, which is its value. Each run of a handler returns a different result.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from corgi.client.messages import Message
from corgi.client.results import batch_format
from corgi.lab.history.tally import Tally

_STATE_OF_EVENT = {
    "done": "succeeded", "dead": "dead", "cancelled": "cancelled", "purged": "purged", "expired": "expired",
    "skipped": "skipped",
}  # fmt: skip


class Outcome(NamedTuple):
    """An outcome as a caller received it."""

    state: str
    result: bytes | None = None


class Evidence(NamedTuple):
    """A job's stored messages and trace at the end of a run.

    Attributes:
        copies: The number of its messages. A cancelled timer has none.
        events: The kinds of the events in its trace, for the consumer group that gives the results.
        results: Its messages in the results topic. That of a request that was not started is None.
    """

    copies: int
    events: Sequence[str]
    results: Sequence[bytes | None]


class OutcomeLedger:
    """The clients' observations.

    Attributes:
        received: The outcomes that the callers of each job have received.
        returned: The results that each job's handlers have returned.
        cancelled: The jobs whose cancellation was confirmed.
    """

    def __init__(self, tally: Tally, violate: Callable[[str, str], None]) -> None:
        self.received: defaultdict[bytes, list[Outcome]] = defaultdict(list)
        self.returned: defaultdict[bytes, set[bytes]] = defaultdict(set)
        self.cancelled: set[bytes] = set()
        self._tally = tally
        self._violate = violate

    def check_job(self, name: bytes, evidence: Evidence) -> None:
        """Check that a job has one outcome, and that its trace and its stored result agree with it."""
        received = self.received[name]
        differs = len(set(received)) != 1 or evidence.copies > 1 or len(evidence.results) > 1
        self._check("outcome-differs", differs, f"job {name!r} has the outcomes {received}, and {evidence}")
        if not differs:
            wrong = self._contradiction(name, received[0], evidence)
            self._check("outcome-wrong", bool(wrong), f"job {name!r} has {received[0]}, but {wrong}: {evidence}")

    def check_not_early(self, batch: bytes, unfinished: Sequence[str]) -> None:
        """Check a callback that has just arrived."""
        self._check("callback-early", bool(unfinished), f"batch {batch!r} has its callback before {unfinished} end")

    def check_batch(self, name: bytes, stored: Sequence[bytes], callbacks: Sequence[Message[bytes]]) -> None:
        """Check a batch's callbacks against the final outcomes of its ``stored`` jobs, in the order of the items."""
        text = f"batch {name!r} has {len(stored)} stored jobs and {len(callbacks)} callbacks"
        self._check("callback-count", len(callbacks) != bool(stored), text)
        failed = [at for at, job in enumerate(stored) if self.received[job][-1].state != "succeeded"]
        for callback in callbacks:
            named = _positions(callback.header(batch_format.FAILURES) or b""), callback.header(batch_format.FAILED)
            wrong = named != (failed, b"%d" % len(failed))
            self._check("callback-wrong", wrong, f"the callback of batch {name!r} names {named}, not {failed}")

    def _contradiction(self, name: bytes, outcome: Outcome, evidence: Evidence) -> str:
        if name in self.cancelled and outcome.state != "cancelled":
            return "its cancellation was confirmed"
        if outcome.state == "succeeded" and outcome.result not in self.returned[name]:
            return "no handler has returned that"
        was_not_started = outcome.state == "expired" and list(evidence.results) == [None]
        if not was_not_started and list(evidence.results) != [outcome.result] * (outcome.state == "succeeded"):
            return "its stored result differs"
        if not evidence.copies and outcome.state != "cancelled":
            return "it has no message"
        if "unknown" in evidence.events:
            self._tally.excuse("outcome-wrong", "history reported as unknown")
            return ""
        endings = [_STATE_OF_EVENT[kind] for kind in evidence.events if kind in _STATE_OF_EVENT]
        return "" if endings[:1] == ["succeeded" if was_not_started else outcome.state] else "its trace differs"

    def _check(self, name: str, failed: bool, text: str) -> None:
        if self._tally.fails(name, failed):
            self._violate(name, text)


def _positions(listed: bytes) -> list[int]:
    """Expand a list such as ``3,7-9``."""
    spans = [part.split(b"-") for part in listed.split(b",") if part]
    return [at for span in spans for at in range(int(span[0]), int(span[-1]) + 1)]
