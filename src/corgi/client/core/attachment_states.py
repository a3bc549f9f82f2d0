"""The states of a queue worker's attachment to a leader, and the events that change them.

Only the client's event loop changes the state. A pair that is missing from the table is a bug.
"""

from enum import Enum, auto


class State(Enum):
    DUE = auto()  # it must attach, and has not sent the request yet
    ATTACHING = auto()  # the request is in flight, or is sent again after a backoff
    QUIET = auto()  # attached, without a delivery since its last heartbeat
    BUSY = auto()  # attached, with a delivery since its last heartbeat
    ASLEEP = auto()  # attached, but it holds nothing and its lease is not renewed
    ENDED = auto()


class Event(Enum):
    ATTACH_SENT = auto()
    ATTACH_ACCEPTED = auto()
    DELIVERED = auto()
    HEARTBEAT_BUSY = auto()  # a heartbeat is due, and some worker of the same node needs its lease
    HEARTBEAT_IDLE = auto()  # a heartbeat is due, and no worker of the same node needs its lease
    WOKEN = auto()  # the leader has renewed the lease of a sleeping worker
    DETACHED = auto()
    STOPPED = auto()


TRANSITIONS: dict[tuple[State, Event], State] = {
    (State.DUE, Event.ATTACH_SENT): State.ATTACHING,
    (State.DUE, Event.DETACHED): State.DUE,
    (State.DUE, Event.STOPPED): State.ENDED,
    (State.ATTACHING, Event.ATTACH_SENT): State.ATTACHING,
    (State.ATTACHING, Event.ATTACH_ACCEPTED): State.QUIET,
    (State.ATTACHING, Event.DETACHED): State.DUE,
    (State.ATTACHING, Event.STOPPED): State.ENDED,
    (State.QUIET, Event.DELIVERED): State.BUSY,
    (State.QUIET, Event.HEARTBEAT_BUSY): State.QUIET,
    (State.QUIET, Event.HEARTBEAT_IDLE): State.ASLEEP,
    (State.QUIET, Event.DETACHED): State.DUE,
    (State.QUIET, Event.STOPPED): State.ENDED,
    (State.BUSY, Event.HEARTBEAT_BUSY): State.QUIET,
    (State.BUSY, Event.DETACHED): State.DUE,
    (State.BUSY, Event.STOPPED): State.ENDED,
    (State.ASLEEP, Event.HEARTBEAT_BUSY): State.ASLEEP,  # until the leader has answered
    (State.ASLEEP, Event.HEARTBEAT_IDLE): State.ASLEEP,
    (State.ASLEEP, Event.WOKEN): State.QUIET,
    (State.ASLEEP, Event.DETACHED): State.DUE,
    (State.ASLEEP, Event.STOPPED): State.ENDED,
}


def next_state(state: State, event: Event) -> State:
    """Return the state after an event. ``ENDED`` is final: a listener may stop its worker in the middle of any step."""
    if state is State.ENDED:
        return state
    return TRANSITIONS[state, event]
