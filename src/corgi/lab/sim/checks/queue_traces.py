"""Checks of message traces against the history that the simulator recorded.

A trace may only claim what happened (``trace-wrong``). It must say how each consumer group finished with the message,
or that the history is unknown (``trace-incomplete``).
"""

from collections.abc import Iterator

from corgi.lab.history.model import AT_MOST_ONCE, HANDLING_DONE, HANDLING_FAILED, Violation
from corgi.lab.sim.checks.queues import HANDLER_ERROR, MessageId, QueueHistory, Traced

FINAL = frozenset({"done", "dead", "expired", "purged", "skipped"})


def check_traces(history: QueueHistory) -> Iterator[Violation]:
    """Check the trace of each sampled message for each consumer group."""
    values = {(partition, offset): value for partition, stored in history.stored.items() for offset, value in stored}
    outcomes: dict[MessageId, set[str]] = {}
    for one in history.handled:
        outcomes.setdefault(one.place, set()).add(one.outcome)
    for (partition, offset), events in history.traces.items():
        value = values[partition, offset]
        for group in history.semantics:
            place = MessageId(group, partition, offset)
            own = [event for event in events if event.group == group]
            for event in own:
                happened = _happened(history, place, value, outcomes.get(place, set()), event)
                if history.tally.fails("trace-wrong", not happened):
                    text = f"the trace of {place} claims {event.kind}, which did not happen: {own}"
                    yield Violation("trace-wrong", text, 0.0)
            if any(event.kind == "unknown" and event.group in ("", group) for event in events):
                history.tally.excuse("trace-incomplete", "history reported as unknown")
                continue
            history.tally.judge("trace-incomplete")
            handled = place in history.settled
            if missing := _missing(history, place, value, {event.kind for event in own}, handled=handled):
                yield Violation("trace-incomplete", f"the trace of {place} lacks {missing}: {events}", 0.0)


def _happened(history: QueueHistory, place: MessageId, value: bytes, outcomes: set[str], event: Traced) -> bool:
    """Return whether the history supports the event."""
    match event.kind:
        case "done":  # at most once, a message is settled before its handler runs
            return HANDLING_DONE in outcomes or history.semantics[place.group] == AT_MOST_ONCE
        case "dead":
            return history.dead[place.group][value] > 0
        case "failed":  # other failures are lost workers, which may not have started the message
            return HANDLING_FAILED in outcomes or HANDLER_ERROR not in event.text
        case "expired":
            return place in history.expired or place.group in history.undeclared
        case "purged":
            return history.was_purged(place, value)
        case "skipped":
            return history.skipped(place) or (history.rewound(place) and history.was_deleted(place))
        case "in_flight":  # the run does not wait for a deleted message, whose lease may outlast its worker
            return history.was_deleted(place) and place not in history.settled
        case "scheduled" | "cancelled" | "aborted" | "uncommitted":
            return False  # the message was stored, and every worker has left
    return True


def _missing(history: QueueHistory, place: MessageId, value: bytes, kinds: set[str], *, handled: bool) -> str:
    """Name what the trace has to contain and does not, if anything."""
    if history.dead[place.group][value] and "dead" not in kinds and history.colocated:
        return "its dead letter"
    if "passed" in kinds and place in history.expired and history.was_deleted(place) and not handled:
        return ""  # the leader records what retention deleted afterwards, and may be replaced before that
    if not kinds & FINAL and not (history.skipped(place) and history.was_deleted(place)):
        return "an outcome"
    return ""
