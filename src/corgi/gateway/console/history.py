"""One message's trace, arranged as a timeline per consumer group."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from corgi import TraceEvent
from corgi.gateway.console.formats import ago, count, duration

EVENTS_SHOWN = 30  # per group: the first and the last ones
# By kind of event: its label and tone.
KINDS = {
    "published": ("Published", "info"),
    "made": ("Published as a result", "info"),
    "uncommitted": ("Transaction open", "warn"),
    "aborted": ("Transaction aborted", "bad"),
    "scheduled": ("Scheduled", "info"),
    "cancelled": ("Cancelled", "idle"),
    "released": ("Timer fired", "info"),
    "given": ("Delivered", "info"),
    "in_flight": ("In flight", "info"),
    "failed": ("Failed", "warn"),
    "done": ("Done", "good"),
    "dead": ("Dead-lettered", "bad"),
    "reopened": ("Queued again", "info"),
    "continued": ("Continued as a new message", "info"),
    "paused": ("Paused", "warn"),
    "no_worker": ("No worker", "warn"),
    "limited": ("Limited", "info"),
    "postponed": ("Postponed", "info"),
    "expedited": ("Run now", "info"),
    "purged": ("Purged", "idle"),
    "expired": ("Expired", "bad"),
    "skipped": ("Skipped", "idle"),
    "filtered": ("Filtered", "idle"),
    "passed": ("Passed", "idle"),
    "unknown": ("History missing", "idle"),
}


class Entry(NamedTuple):
    """An event, with its time since the first event and its position on the common time axis, from 0 to 100."""

    event: TraceEvent
    label: str
    tone: str
    after: str
    x: float


class Lane(NamedTuple):
    """What one consumer group did with the message. ``omitted`` events precede the second half of ``entries``."""

    group: str
    label: str
    tone: str
    summary: str
    entries: list[Entry]
    omitted: int


class History(NamedTuple):
    """The events that belong to no group, the lanes (failures first), and the length of the time axis."""

    origin: list[Entry]
    lanes: list[Lane]
    span: str


def history(events: Sequence[TraceEvent], consumers: Iterable[str]) -> History:
    """Arrange events. Those of ``consumers`` without events are still waiting for the message."""
    times = [event.timestamp for event in events if event.kind != "unknown"] or [0]
    start, span_ms = min(times), max(max(times) - min(times), 1)
    origin: list[Entry] = []
    by_group: dict[str, list[Entry]] = {name: [] for name in consumers}
    for event in events:
        label, tone = KINDS.get(event.kind, (event.kind, "idle"))
        if event.kind == "failed" and event.attempt:
            label = f"Attempt {event.attempt} failed"
        after_ms = min(max(event.timestamp - start, 0), span_ms)
        entry = Entry(event, label, tone, duration(after_ms / 1000), round(after_ms / span_ms * 100, 1))
        (by_group.setdefault(event.group, []) if event.group and event.kind != "made" else origin).append(entry)
    lanes = [_lane(name, entries) for name, entries in by_group.items()]
    lanes.sort(key=lambda lane: (("bad", "warn", "info", "good", "idle").index(lane.tone), lane.group))
    return History(origin, lanes, duration(span_ms / 1000))


def _lane(group: str, entries: list[Entry]) -> Lane:
    if not entries:
        return Lane(group, "Pending", "idle", "not handled yet", [], 0)
    last, failures = entries[-1], sum(entry.event.kind == "failed" for entry in entries)
    label, summary = last.label, f"after {last.after}"
    if failures and last.event.kind != "failed":
        summary += f", with {count(failures + (last.event.kind == 'dead'), 'failed attempt')}"
    if last.event.kind == "failed" and last.event.again:
        label, summary = "Retrying", f"next attempt {ago(last.event.again)}"
    elif last.event.kind == "postponed" and last.event.again:
        label, summary = "Waiting", f"until its next run, {ago(last.event.again)} at the latest"
    omitted = max(len(entries) - EVENTS_SHOWN, 0)
    shown = entries[: EVENTS_SHOWN // 2] + entries[EVENTS_SHOWN // 2 + omitted :]
    return Lane(group, label, last.tone, summary, shown, omitted)
