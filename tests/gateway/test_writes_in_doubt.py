"""HTTP and SQS never present a write in doubt as a refusal, and keep the statuses of refusals (ADR 81)."""

from types import SimpleNamespace

import pytest

from corgi.base.errors import BY_CODE, CorgiError, write_error
from corgi.gateway.problems import error_of_all, problem_of
from corgi.gateway.sqs.batches import batch_result
from corgi.gateway.sqs.errors import SqsError, sqs_error

REFUSED = CorgiError("overloaded")
IN_DOUBT = write_error(CorgiError("unreachable"), in_doubt=True)


def test_no_write_in_doubt_is_the_sqs_senders_fault():
    for code in BY_CODE:
        error = write_error(CorgiError(code), in_doubt=True)
        assert problem_of(error).in_doubt, code
        assert not sqs_error(error).by_sender, code


@pytest.mark.parametrize(
    ("code", "status"), [("unreachable", 503), ("closed", 503), ("disk-full", 507), ("unknown-topic", 404)]
)
def test_status_changes_only_in_doubt(code, status):
    refused, in_doubt = (problem_of(write_error(CorgiError(code), in_doubt=one)) for one in (False, True))
    assert (refused.code, refused.status, refused.in_doubt) == (code, status, False)
    assert (in_doubt.status, in_doubt.in_doubt) == (504, True)


def test_failed_batch_is_in_doubt_if_any_entry_is():
    assert error_of_all([REFUSED, IN_DOUBT]) is IN_DOUBT
    assert error_of_all([REFUSED, CorgiError("closed")]) is REFUSED
    with pytest.raises(SqsError, match=r"\[timeout\]"):
        batch_result([SimpleNamespace(id="a"), SimpleNamespace(id="b")], [sqs_error(REFUSED), sqs_error(IN_DOUBT)])
