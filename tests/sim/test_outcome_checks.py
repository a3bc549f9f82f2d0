"""The checks of submitted jobs report each kind of wrong outcome and callback."""

import pytest

from corgi import Message
from corgi.lab.history.tally import Tally
from corgi.lab.sim.checks.job_outcomes import Evidence, Outcome, OutcomeLedger

DONE, DEAD, FORGOTTEN = Outcome("succeeded", b"r"), Outcome("dead"), Outcome("result_expired")


def ledger_with(received: dict[bytes, list[Outcome]]) -> tuple[OutcomeLedger, list[str]]:
    violations: list[str] = []
    ledger = OutcomeLedger(Tally(), lambda name, _: violations.append(name))
    ledger.received.update(received)
    ledger.returned[b"job"] = {b"r", b"again"}
    return ledger, violations


@pytest.mark.parametrize(
    ("received", "evidence", "expected"),
    [
        ([DONE, DONE], Evidence(1, ["done"], [b"r"]), []),
        ([Outcome("expired")], Evidence(1, ["done"], [None]), []),
        ([DEAD, FORGOTTEN], Evidence(1, ["unknown"], []), ["outcome-differs"]),
        ([DEAD, FORGOTTEN], Evidence(1, ["dead"], []), ["outcome-differs"]),
        ([DONE, Outcome("succeeded", b"again")], Evidence(1, ["done"], [b"r"]), ["outcome-differs"]),
        ([DONE], Evidence(1, ["done"], [b"r", b"again"]), ["outcome-differs"]),
        ([DONE], Evidence(2, ["done"], [b"r"]), ["outcome-differs"]),
        ([Outcome("succeeded", b"invented")], Evidence(1, ["done"], [b"invented"]), ["outcome-wrong"]),
        ([DONE], Evidence(1, ["cancelled", "done"], [b"r"]), ["outcome-wrong"]),
        ([DEAD], Evidence(1, ["dead"], [b"r"]), ["outcome-wrong"]),
        ([DEAD], Evidence(0, ["unknown"], []), ["outcome-wrong"]),
    ],
)
def test_job_check(received: list[Outcome], evidence: Evidence, expected: list[str]) -> None:
    ledger, violations = ledger_with({b"job": received})
    ledger.check_job(b"job", evidence)
    assert violations == expected


@pytest.mark.parametrize(
    ("failures", "expected"),
    [([b"1-2"], []), ([b"0,2"], ["callback-wrong"]), ([], ["callback-count"]), ([b"1-2"] * 2, ["callback-count"])],
)
def test_batch_check(failures: list[bytes], expected: list[str]) -> None:
    ledger, violations = ledger_with({b"a": [DONE], b"b": [DEAD], b"c": [DEAD]})
    headers = [(("corgi-batch-failures", listed), ("corgi-batch-failed", b"2")) for listed in failures]
    ledger.check_batch(b"batch", [b"a", b"b", b"c"], [Message(topic="done", headers=one) for one in headers])
    assert violations == expected
