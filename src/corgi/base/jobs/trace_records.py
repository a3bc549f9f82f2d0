"""Facts that are recorded only for traces. Clients send them, and nodes store them in `__checkpoints`.

No replicated state depends on them. The field order of these structs is part of the wire and disk formats.
"""

import msgspec

from corgi.base.support.offset_ranges import Ranges

ERROR_CHARACTERS_MAX = 1_000
FAILURES_MAX = 200  # in one request
HANDLED_RANGES_MAX = 4_000  # in one commit

# The outcome of a failed attempt
RETRIED = 0  # the same message is delivered again
DROPPED = 1  # there is no retry: delivery is at most once
DEAD = 2  # the message was copied to the dead-letter topic
MOVED = 3  # the message was copied to the retry topic
# These are no failures, and are stored from level NOTED_ENDINGS on. They say how a job has really ended.
CONTINUED = 4  # another message continues the job: a framework's retry, or the copy of a dead letter
EXPIRED = 5  # its consumer has discarded it, because it was too old
REVOKED = 6  # its consumer has discarded or stopped it on request
NOTED_ENDINGS = {CONTINUED: "continued", EXPIRED: "expired", REVOKED: "cancelled"}  # their kinds of trace events


class FailedAttempt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A failed attempt to handle a message of a topic without queues.

    ``age_ms`` is the time from the failure to its report, and ``retry_ms`` the time from the failure to the retry. Both
    are durations, so that the client's clock does not matter.
    """

    offset: int
    attempt: int
    error: str
    outcome: int = RETRIED
    retry_ms: int = 0
    age_ms: int = 0


class CommitDetail(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a checkpoint alone does not say: a committed offset also passes messages that were never delivered.

    Attributes:
        handled: The offsets that the consumer received and settled since its previous commit.
        slices: The number of slices of the partition, or 0 if unknown. Only messages of the commit's slice are meant.
        sources: For each topic ID and partition with results, the offset of the message that produced each result.
        failures: The handled messages that were moved to the dead-letter or retry topic outside this command.
    """

    handled: Ranges = ()
    slices: int = 0
    sources: tuple[tuple[int, int, tuple[int, ...]], ...] = ()
    failures: tuple[FailedAttempt, ...] = ()


def error_text(text: str) -> str:
    """Return ``text`` truncated to the recorded length, with lone surrogates replaced."""
    return text[:ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
