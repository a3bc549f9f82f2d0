"""Whether a flow waits for something that running it early cannot change."""

from __future__ import annotations

from corgi.base import flows
from corgi.base.flows import EntryKind
from corgi.broker.queues.flows.journals import Journals
from corgi.broker.queues.flows.records import Head


async def is_asleep(journals: Journals, token: bytes, head: Head) -> bool:
    """Return whether a flow has a sleep, a backoff or a wait that has not ended, and no child without an outcome.

    An attempt checks on such a child, whose topic may have been deleted. Raises CorgiError.
    """
    waits: dict[str, int] = {}  # by the name of a sleep or a mailbox, how many values have arrived since it began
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
            elif entry.kind == EntryKind.CALL:
                calls.add(name)
                children[f"{entry.generation} {entry.name}"] = entry.number
            elif entry.kind == EntryKind.OUTCOME:
                outcomes.add(entry.name)
            elif entry.kind in (EntryKind.ELAPSED, EntryKind.STEP, EntryKind.CANCELLED):
                waits.pop(name, None)
    has_wait = any(values <= 0 for name, values in waits.items() if name not in calls)
    return has_wait and len(outcomes) >= sum(children.values())
