"""The verdicts and causes of settlements, and how traces show them. Their numbers are stored, and sent to clients."""

from enum import IntEnum

NO_ATTEMPTS_LEFT = "no attempts are left; the last consumer died or lost its session while it held the message"
LEASE_EXPIRED = "the consumer did not settle the message before its lease expired"
NEVER_ACKNOWLEDGED = "not acknowledged within the delivery limit"  # the same, in a share group
# Why a job has expired, if it was by its own expiry time. Clients compare these texts.
NOT_RECEIVED_IN_TIME = "no worker received it before its expiry time"
NOT_STARTED_IN_TIME = "no worker started it before its expiry time"
EXPIRED_LETTER = f"expired: {NOT_RECEIVED_IN_TIME}"  # with ``queue_dead_letters``
FILTERED = "it does not match the consumer group's filter"
STARTED_LATER = "the consumer group started after the message"


class Verdict(IntEnum):
    """What is decided about a leased message."""

    ACKNOWLEDGE = 1
    FAIL = 2
    REJECT = 3
    RELEASE = 4  # the consumer did not handle the message
    POSTPONE = 5  # the consumer wants to handle it later, and the attempt does not count
    EXTEND = 6  # grant or renew a timed lease
    LAPSE = 7  # the deadline has passed, or the consumer is gone


class Cause(IntEnum):
    """Why a settlement is made."""

    CONSUMER = 0  # a consumer's verdict, and whatever has no cause of its own
    PURGE = 1
    CANCELLATION = 2
    RUN_NOW = 3  # it ends backoffs, and settles nothing
    LIMITS = 4
    RETENTION = 5
    EXPIRY = 6
    RESET = 7
    NOTHING_TO_DELIVER = 8  # control records, aborted messages and deleted messages
    TIMED_LEASE = 9  # it only locks messages; like the deliveries of other leases, traces omit it
    WAKE_UP = 10  # it ends the postponements of batches, which then no longer count as postponed (level 8)


class Mode(IntEnum):
    """How a settlement request names the leases that it concerns."""

    SESSION = 0  # by offset; it only acknowledges, retries or reopens messages
    HOLDER = 1  # as session leases of the worker ``holder``; it may also dead-letter messages and extend leases
    RECEIPTS = 2  # by receipts, which any connection may send, for leases of either kind


# What traces show instead of a client's name.
BROKER_NAMES: dict[int, str] = {
    Cause.LIMITS: "limits of the queue",
    Cause.RETENTION: "retention",
    Cause.EXPIRY: "expiry of the message",
    Cause.RESET: "reset",
    Cause.NOTHING_TO_DELIVER: "skipped",
    Cause.TIMED_LEASE: "timed lease",
    Cause.WAKE_UP: "the end of a job of the batch",
}
EXPLANATIONS: dict[int, str] = {
    Cause.LIMITS: "its queue exceeded queue_messages_max or queue_age_ms",
    Cause.RETENTION: "retention deleted it before it was acknowledged",
    Cause.EXPIRY: NOT_RECEIVED_IN_TIME,
    Cause.NOTHING_TO_DELIVER: "there was nothing to deliver",
    Cause.RESET: "the consumer group was reset past the message",
}
_EVENT_KINDS: dict[int, str] = {
    Cause.PURGE: "purged",
    Cause.CANCELLATION: "cancelled",
    Cause.LIMITS: "expired",
    Cause.RETENTION: "expired",
    Cause.EXPIRY: "expired",
    Cause.RESET: "skipped",
    Cause.NOTHING_TO_DELIVER: "skipped",
}


def shown_name(cause: int, client_name: str) -> str:
    """Return who a trace says has made a settlement."""
    return BROKER_NAMES.get(cause, client_name)


def settled_kind(cause: int) -> str:
    """Return the trace event kind of messages that were settled without a dead letter."""
    return _EVENT_KINDS.get(cause, "done")


def retry_kind(cause: int, verdict: int) -> str:
    """Return the trace event kind of a message that has returned to its queue, or "" if traces omit it."""
    if verdict == Verdict.POSTPONE:
        return "postponed"
    if verdict != Verdict.RELEASE:
        return "failed"
    if cause in (Cause.RUN_NOW, Cause.WAKE_UP):
        return "expedited"
    return ""
