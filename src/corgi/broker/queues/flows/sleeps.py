"""Whether a flow waits for something that running it early cannot change."""

from math import inf

from corgi.base.jobs import flows
from corgi.base.jobs.flows import EntryKind
from corgi.broker.queues.flows.journals import Journals
from corgi.broker.queues.flows.records import Head


async def is_asleep(journals: Journals, token: bytes, head: Head, now_ms: int) -> bool:
    """Return whether a flow has a sleep, a backoff or a wait that has not ended, and no child without an outcome.

    An attempt checks on such a child, whose topic may have been deleted. A stored deadline can pass before the
    postponement does, which does not count an outage. Raises CorgiError.
    """
    waits: dict[str, int] = {}  # by the name of a sleep or a mailbox, how many values have arrived since it began
    ends_ms: dict[str, float] = {}
    mailboxes: dict[str, str] = {}  # by the name of a wait
    calls: set[str] = set()
    outcomes: set[str] = set()
    children: dict[str, int] = {}
    first = 0
    while entries := await journals.entries(token, first, head.count):
        first += len(entries)
        for entry in entries:
            if entry.kind == EntryKind.WAIT and entry.text:
                mailboxes[entry.name] = entry.text
            name = mailboxes.get(entry.name, entry.name)
            if entry.kind in (EntryKind.SENT, EntryKind.SET_ASIDE):
                if name in waits:
                    waits[name] += 1 if entry.kind == EntryKind.SENT else -1
            elif entry.kind in (EntryKind.SLEEP, EntryKind.WAIT) or entry.state == flows.BACKOFF:
                waits[name] = 0
                ends_ms[name] = inf if entry.number < 0 else entry.time_ms + entry.number
            elif entry.kind == EntryKind.CALL:
                calls.add(name)
                children[f"{entry.generation} {entry.name}"] = entry.number
            elif entry.kind == EntryKind.OUTCOME:
                outcomes.add(entry.name)
            elif entry.kind in (EntryKind.ELAPSED, EntryKind.STEP, EntryKind.CANCELLED):
                waits.pop(name, None)
    open_ends_ms = [ends_ms[name] for name, values in waits.items() if values <= 0 and name not in calls]
    return min(open_ends_ms, default=0) > now_ms and len(outcomes) >= sum(children.values())
