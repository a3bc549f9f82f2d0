"""Reserved values of ``Settlement.by``. They mark settlements that no consumer made, so traces do not show `done`."""

from __future__ import annotations

LIMITS = "limits of the queue"
RETENTION = "retention"
EXPIRY = "expiry of the message"
RESET = "reset"
SKIPPED = "skipped"  # offsets with nothing to deliver: control records, aborted messages, deleted messages
TIMED_LEASE = "timed lease"  # it only locks messages; like the deliveries of other leases, traces omit it
PURGE = "purge"  # sent by the SDK as the worker name; it may be followed by ":" and the name of the client
CANCEL = "cancelled by an operator"  # followed by ":" and the name of the client
RUN_NOW = "expedited by an operator"  # likewise; it ends backoffs, and settles nothing

LEASE_EXPIRED = "the consumer did not settle the message before its lease expired"
NO_ATTEMPT = "returned without counting an attempt"  # the reason of an entry in ``tries`` that is not a failure
POSTPONED = "postponed without counting an attempt"  # likewise


def worker_label(name: str) -> str:
    """Return the ``by`` of a client, changed if its name is one that only the broker may use."""
    if name.partition(":")[0] in (CANCEL, RUN_NOW):
        return f"(client) {name}"
    return f"{name} (client)" if name in (LIMITS, RETENTION, EXPIRY, RESET, SKIPPED, TIMED_LEASE) else name


def name_of(by: str) -> str:
    """Return the name to show for ``by``: for an operator's action, that of the client."""
    action, _, client = by.partition(":")
    return client if action in (PURGE, CANCEL, RUN_NOW) else by


def is_cancellation(by: str) -> bool:
    return by.startswith(f"{CANCEL}:")


def retry_kind(by: str, reason: str) -> str:
    """Return the trace event kind of an entry in ``Settlement.tries``, or "" if traces omit it."""
    if reason == NO_ATTEMPT:
        return "expedited" if by.startswith(f"{RUN_NOW}:") else ""
    return "postponed" if reason == POSTPONED else "failed"


def kind_of(by: str) -> str:
    """Return the trace event kind of messages that ``by`` settled without giving a reason."""
    if by in (LIMITS, RETENTION, EXPIRY):
        return "expired"
    if by in (RESET, SKIPPED):
        return "skipped"
    if is_cancellation(by):
        return "cancelled"
    return "purged" if by.partition(":")[0] == PURGE else "done"
