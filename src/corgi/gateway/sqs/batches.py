"""The rules that all batch actions share, and their partial failures."""

import re
from collections.abc import Sequence
from typing import Any

from corgi.gateway.sqs.errors import SqsError, missing
from corgi.gateway.sqs.shapes import Result, Send, Settle

ENTRIES_MAX = 10
_ID = re.compile(r"[\w-]{1,80}", re.ASCII)
_OF_THE_REQUEST = ("AccessDeniedException", "InvalidClientTokenId", "QueueDoesNotExist", "RequestThrottled")

Outcome = dict[str, Any] | SqsError  # of one entry


def check_entries(entries: Sequence[Send | Settle]) -> None:
    if not entries:
        raise SqsError("EmptyBatchRequest", "A batch must have at least one entry.")
    if len(entries) > ENTRIES_MAX:
        raise SqsError("TooManyEntriesInBatchRequest", f"A batch can have {ENTRIES_MAX} entries, not {len(entries)}.")
    ids = [entry.id for entry in entries if entry.id is not None]
    if len(ids) < len(entries):
        raise missing("Id")
    if not all(map(_ID.fullmatch, ids)):
        raise SqsError(
            "InvalidBatchEntryId", "An entry's Id must have 1 to 80 letters, digits, hyphens or underscores."
        )
    if len(set(ids)) < len(entries):
        raise SqsError("BatchEntryIdsNotDistinct", "Two entries of the batch have the same Id.")


def batch_result(entries: Sequence[Send | Settle], outcomes: Sequence[Outcome]) -> Result:
    """Return the outcome of each entry. If all failed for a reason beyond the entries, raise it, so that SDKs retry."""
    successful, failed, errors = [], [], []
    for entry, outcome in zip(entries, outcomes, strict=True):
        if isinstance(outcome, SqsError):
            errors.append(outcome)
            failed.append(
                {"Id": entry.id, "SenderFault": outcome.by_sender, "Code": outcome.code, "Message": outcome.message}
            )
        else:
            successful.append({"Id": entry.id, **outcome})
    if not successful and all(error.name in _OF_THE_REQUEST or not error.by_sender for error in errors):
        raise next((error for error in errors if error.in_doubt), errors[0])
    return {"Successful": successful, "Failed": failed}


def single_result(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    if isinstance(outcomes[0], SqsError):
        raise outcomes[0]
    return outcomes[0]
