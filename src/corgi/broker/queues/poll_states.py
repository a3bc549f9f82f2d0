"""The states of a poll, and their transitions.

A poll is in one ``State`` and one stage of its ``Wait``. They change independently, because a deadline or a barrier can
pass while the poll reads from disk. The enums are integers, which hash without a call.
"""

from enum import IntEnum, auto


class State(IntEnum):
    TAKING = auto()  # it takes and reads messages whenever the delivery schedule runs it
    READING = auto()  # it has messages, and waits for one of their values from disk
    ENDED = auto()  # it has replied, or will when its leases are written


class Event(IntEnum):
    READ_STARTED = auto()
    VALUE_READY = auto()
    LEFT = auto()


class Wait(IntEnum):
    NOT_BEGUN = auto()  # it has not yet found the queues empty
    TIMED = auto()  # it waits until the request's deadline
    CONFIRMING = auto()  # the request has no wait, so a barrier must show that this node knows all messages
    CONFIRMED = auto()  # it waits briefly for the dispatcher to catch up with them
    OVER = auto()  # it ends unless the messages that it is reading can be leased
    OVER_CONFIRMED = auto()  # likewise, after CONFIRMED


class WaitEvent(IntEnum):
    DEADLINE_SET = auto()
    BARRIER_SENT = auto()
    BARRIER_PASSED = auto()
    DEADLINE_PASSED = auto()


TRANSITIONS: dict[tuple[State, Event], State] = {
    (State.TAKING, Event.READ_STARTED): State.READING,
    (State.TAKING, Event.VALUE_READY): State.TAKING,  # it had asked for several values
    (State.TAKING, Event.LEFT): State.ENDED,
    (State.READING, Event.VALUE_READY): State.TAKING,
    (State.READING, Event.LEFT): State.ENDED,
    (State.ENDED, Event.READ_STARTED): State.ENDED,
    (State.ENDED, Event.VALUE_READY): State.ENDED,  # a read cannot be cancelled
}

WAIT_TRANSITIONS: dict[tuple[Wait, WaitEvent], Wait] = {
    (Wait.NOT_BEGUN, WaitEvent.DEADLINE_SET): Wait.TIMED,
    (Wait.NOT_BEGUN, WaitEvent.BARRIER_SENT): Wait.CONFIRMING,
    (Wait.CONFIRMING, WaitEvent.BARRIER_PASSED): Wait.CONFIRMED,
    (Wait.TIMED, WaitEvent.DEADLINE_PASSED): Wait.OVER,
    (Wait.CONFIRMED, WaitEvent.DEADLINE_PASSED): Wait.OVER_CONFIRMED,
}

WAITS_OVER = (Wait.OVER, Wait.OVER_CONFIRMED)
WAITS_CONFIRMED = (Wait.CONFIRMED, Wait.OVER_CONFIRMED)
