"""Reserved values of ``Settlement.by``. They mark settlements that no consumer made, so traces do not show `done`."""

from __future__ import annotations

LIMITS = "limits of the queue"
RETENTION = "retention"
EXPIRY = "expiry of the message"
RESET = "reset"
SKIPPED = "skipped"  # offsets with nothing to deliver: control records, aborted messages, deleted messages
TIMED_LEASE = "timed lease"  # it only locks messages; like the deliveries of other leases, traces omit it
PURGE = "purge"  # sent by the SDK as the worker name; it may be followed by ":" and the name of the client

LEASE_EXPIRED = "the consumer did not settle the message before its lease expired"
NO_ATTEMPT = "returned without counting an attempt"  # the reason of an entry in ``tries`` that is not a failure


def worker_label(name: str) -> str:
    """Return the ``by`` of a client, changed if its name is one that only the broker may use."""
    return f"{name} (client)" if name in (LIMITS, RETENTION, EXPIRY, RESET, SKIPPED, TIMED_LEASE) else name


def name_of(by: str) -> str:
    """Return the name to show for ``by``: for a purge, that of the client."""
    return by.partition(":")[2] if kind_of(by) == "purged" else by


def kind_of(by: str) -> str:
    """Return the trace event kind of messages that ``by`` settled without giving a reason."""
    if by in (LIMITS, RETENTION, EXPIRY):
        return "expired"
    if by in (RESET, SKIPPED):
        return "skipped"
    return "purged" if by.partition(":")[0] == PURGE else "done"
