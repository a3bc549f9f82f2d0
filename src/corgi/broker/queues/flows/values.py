"""Which sent values a flow accepts: one for each wait, and any number for a mailbox, until their deadlines."""

from collections.abc import Sequence

from msgspec.structs import replace

from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.broker.queues.flows.records import Head

DEADLINES_MAX = 1_000  # of one flow; a value for an older wait is accepted, and its status shows that it was not read
FOREVER_MS = 2**62
CLOSED = 0


def with_waits(head: Head, entries: Sequence[Entry], now_ms: int) -> Head:
    """Return a head that accepts the values for which the function can still wait after these entries."""
    deadlines, sent, mailboxes = dict(head.deadlines or {}), head.sent, head.mailboxes
    for entry in entries:
        kind, name = entry.kind, flows.digest_of_name(entry.name)
        deadline_ms = FOREVER_MS if entry.number < 0 else now_ms + entry.number
        if kind == EntryKind.SET_ASIDE:
            sent = tuple([digest for digest in sent if digest != entry.value])
        elif name in mailboxes and kind != EntryKind.MAILBOX:
            continue  # a step may have the same name, but only the mailbox sets its deadline
        elif _is_repeated(entry):
            deadlines.pop(name, None)
        elif kind == EntryKind.MAILBOX:
            mailboxes = tuple(dict.fromkeys([*mailboxes, name]))
            sent = tuple([digest for digest in sent if not digest.startswith(name)])
            deadlines[name] = FOREVER_MS if entry.state == flows.STAYS_OPEN else deadline_ms
        elif kind == EntryKind.WAIT and not entry.text:
            deadlines[name] = CLOSED if any(digest.startswith(name) for digest in sent) else deadline_ms
        elif entry.state == flows.OF_WAIT or (kind == EntryKind.ELAPSED and name in deadlines):
            deadlines[name] = CLOSED
    newest = dict(list(deadlines.items())[-DEADLINES_MAX:])
    return replace(head, sent=sent, deadlines=newest or None, mailboxes=mailboxes)


def has_value(head: Head, sent: Entry) -> bool:
    """Return whether a flow has accepted a value with this ID, or an equal one outside a mailbox."""
    return is_repetition(head, sent) or flows.digest_of(sent) in head.sent


def is_repetition(head: Head, sent: Entry) -> bool:
    return flows.digest_of_id(sent) in head.ids if sent.text else flows.digest_of(sent) in head.sent


def with_value(head: Head, sent: Entry, now_ms: int) -> tuple[Head, Entry] | None:
    """Return the head and the entry for a new value, or None if the flow would not read it.

    Until the flow waits for a name, that may turn out to be a mailbox. So it accepts every value that has an ID.
    """
    name, deadlines = flows.digest_of_name(sent.name), dict(head.deadlines or {})
    is_queued = name in head.mailboxes
    is_second = not (is_queued or sent.text) and any(digest.startswith(name) for digest in head.sent)
    if is_second or deadlines.get(name, FOREVER_MS) < now_ms:
        return None
    is_awaited = name in deadlines and not is_queued
    if is_awaited:
        deadlines[name] = CLOSED
    if not is_queued:
        head = replace(head, sent=(*head.sent, flows.digest_of(sent)), deadlines=deadlines or None)
    if sent.text:
        ids = tuple(dict.fromkeys([*head.ids, flows.digest_of_id(sent)]))
        head = replace(head, values=head.values + 1, ids=ids[-flows.SENT_MAX :])
    return head, replace(sent, state=flows.IN_TIME if is_awaited else "")


def _is_repeated(entry: Entry) -> bool:
    """Return whether an entry lets a retry begin a wait again."""
    if entry.kind == EntryKind.CANCELLED:
        return entry.number == flows.Cancellation.VOID
    return entry.kind == EntryKind.PENDING or (entry.kind == EntryKind.FAILURE and entry.state == flows.STORED)
