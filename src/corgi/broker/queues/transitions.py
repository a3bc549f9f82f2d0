"""What each verdict does to a leased message, for every protocol.

A session lease is in the leader's memory, and its attempt is counted when it fails. A timed lease is in the log, and
its attempt is counted when it is granted. Share locks, SQS visibility timeouts and HTTP leases are timed leases.
"""

from enum import Enum, auto
from typing import NamedTuple

from corgi.base.jobs.settlements import Verdict
from corgi.core.state.queues.settlement_records import NO_WAIT, SUSPECT


class State(Enum):
    RESERVED = auto()  # a session lease on a message that is not known to be STARTED
    STARTED = auto()  # a session lease on a message that has started; for a lapse, it must have started in isolation
    TIMED = auto()


class Fate(Enum):
    SETTLED = auto()
    DEAD = auto()  # settled with a dead letter
    LEASED = auto()
    READY = auto()
    BACKOFF = auto()
    POSTPONED = auto()  # like a backoff, but it cannot use up the attempts
    SUSPECT = auto()  # ready, and its next start is reported in advance


# The fate of the message, and the change of its number of attempts in the retry table.
TRANSITIONS: dict[tuple[State, Verdict], tuple[Fate, int]] = {
    (State.RESERVED, Verdict.ACKNOWLEDGE): (Fate.SETTLED, +1),
    (State.RESERVED, Verdict.FAIL): (Fate.BACKOFF, +1),
    (State.RESERVED, Verdict.REJECT): (Fate.DEAD, +1),
    (State.RESERVED, Verdict.RELEASE): (Fate.READY, 0),
    (State.RESERVED, Verdict.POSTPONE): (Fate.POSTPONED, 0),
    (State.RESERVED, Verdict.EXTEND): (Fate.LEASED, +1),
    (State.RESERVED, Verdict.LAPSE): (Fate.SUSPECT, 0),
    (State.STARTED, Verdict.ACKNOWLEDGE): (Fate.SETTLED, +1),
    (State.STARTED, Verdict.FAIL): (Fate.BACKOFF, +1),
    (State.STARTED, Verdict.REJECT): (Fate.DEAD, +1),
    (State.STARTED, Verdict.RELEASE): (Fate.READY, 0),
    (State.STARTED, Verdict.POSTPONE): (Fate.POSTPONED, 0),
    (State.STARTED, Verdict.EXTEND): (Fate.LEASED, +1),
    (State.STARTED, Verdict.LAPSE): (Fate.SUSPECT, +1),
    (State.TIMED, Verdict.ACKNOWLEDGE): (Fate.SETTLED, 0),
    (State.TIMED, Verdict.FAIL): (Fate.BACKOFF, 0),
    (State.TIMED, Verdict.REJECT): (Fate.DEAD, 0),
    (State.TIMED, Verdict.RELEASE): (Fate.READY, -1),
    (State.TIMED, Verdict.POSTPONE): (Fate.POSTPONED, -1),
    (State.TIMED, Verdict.EXTEND): (Fate.LEASED, 0),
    (State.TIMED, Verdict.LAPSE): (Fate.BACKOFF, 0),
}

assert len(TRANSITIONS) == len(State) * len(Verdict)


class Transition(NamedTuple):
    fate: Fate
    attempts: int

    def entry(self, offset: int, retry_at_ms: int = NO_WAIT) -> tuple[int, int, int]:
        """Return the entry of ``Settlement.tries`` for a message that returns to its queue."""
        if self.fate is Fate.POSTPONED or (self.fate is Fate.BACKOFF and self.attempts):
            return offset, retry_at_ms, self.attempts
        return offset, SUSPECT if self.fate is Fate.SUSPECT else NO_WAIT, self.attempts


def transition(state: State, verdict: Verdict, attempts: int, attempts_max: int = 0) -> Transition:
    """Return what becomes of a message with this many ``attempts`` in the retry table."""
    fate, change = TRANSITIONS[state, verdict]
    attempts += change
    if fate is Fate.BACKOFF and is_exhausted(attempts, attempts_max):
        fate = Fate.DEAD
    return Transition(fate, attempts)


def is_exhausted(attempts: int, attempts_max: int) -> bool:
    """Return whether a message has used up its attempts. A limit of 0 means that the leader enforces none."""
    return 0 < attempts_max <= attempts
