"""The job model's rules for dropped receipts and for runs in an outage, and the faults that they must detect."""

import pytest

from corgi.client.publish.dropped_receipts import Ledger
from corgi.client.transport.shell import Shell
from model.jobs.run import JobRun
from model.jobs.side_runs import DrainInOutage, DropReceipt
from model.states import Mismatch

pytestmark = pytest.mark.long


def test_nothing_fails_in_silence():
    JobRun.check(DropReceipt(1), DropReceipt(2, in_handler=True), DrainInOutage(3), DrainInOutage(4, "stream"))


@pytest.mark.parametrize("in_handler", [False, True])
def test_forgotten_receipt_is_detected(monkeypatch, in_handler):
    monkeypatch.setattr(Ledger, "add", lambda *_: None)
    with pytest.raises(Mismatch, match="wrong result"):
        JobRun.check(DropReceipt(1, in_handler))


def test_short_retry_policy_is_detected(monkeypatch):
    monkeypatch.setattr(Shell, "is_embedded", True)
    with pytest.raises(Mismatch, match="wrong result"):
        JobRun.check(DrainInOutage(1))
