"""The forms that settlements had before feature level 6, which spell their meaning inside names and reasons.

| Meaning                             | Field        | Old form                                               |
|-------------------------------------|--------------|--------------------------------------------------------|
| an operator's action                | `cause`      | a name like "purge:CLIENT"                             |
| the broker's own settlement         | `cause`      | a name like "retention"                                |
| a return that counts no attempt     | `verdicts`   | a reason like "postponed without counting an attempt"  |
| the traceback of a dead letter      | `tracebacks` | the reason, NUL, "traceback", NUL and the traceback    |
| a request with receipts             | `mode`       | `attempts_max` is not 0                                |
| a worker's rejection or extension   | `mode`       | `dead` or `extended` is not empty                      |

No other module knows these forms. A request is a ``SettleMessages``, and a record is a ``Settlement`` of the nodes or
of the client; this layer can import none of them.

Invariant: ``by`` and ``why`` of a stored record are in the old form at every level, because released SDKs read them.
"""

from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from corgi.base.jobs.settlements import BROKER_NAMES, Cause, Mode, Verdict

_ACTIONS: dict[int, str] = {
    Cause.PURGE: "purge",
    Cause.CANCELLATION: "cancelled by an operator",
    Cause.RUN_NOW: "expedited by an operator",
}
_REASONS: dict[int, str] = {
    Verdict.RELEASE: "returned without counting an attempt",
    Verdict.POSTPONE: "postponed without counting an attempt",
}
_BEFORE_TRACEBACK = "\0traceback\0"
_CAUSE_OF_ACTION = {action: cause for cause, action in _ACTIONS.items()}
_CAUSE_OF_NAME = {name: cause for cause, name in BROKER_NAMES.items()}
_VERDICT_OF_REASON = {reason: verdict for verdict, reason in _REASONS.items()}
_RESERVED_PREFIXES = (*_CAUSE_OF_ACTION, *_CAUSE_OF_NAME)


def decode_request[S: Struct](request: S) -> S:
    """Return a request that has no ``cause`` in today's form."""
    # Until level 12: the SDK of 0.11.0 sends no cause when it settles the dead letters that it has redriven.
    fields: Any = request
    action, _, client_name = fields.worker.partition(":")
    if action == _ACTIONS[Cause.PURGE] and _could_be_purge(fields):
        return replace(request, cause=Cause.PURGE, worker=client_name, mode=Mode.SESSION)
    dead = []
    tracebacks = []
    for offset, text in fields.dead:
        reason, _, traceback = text.partition(_BEFORE_TRACEBACK)
        dead.append((offset, reason))
        if traceback:
            tracebacks.append((offset, traceback))
    return replace(request, cause=Cause.CONSUMER, dead=tuple(dead), tracebacks=tuple(tracebacks), mode=_mode_of(fields))


def encode_record[S: Struct](record: S) -> S:
    """Return a record with ``by`` and ``why`` in the old form. If either differs, ``exact_by`` has the real name."""
    fields: Any = record
    if not (fields.cause or fields.why or fields.verdicts or fields.by.startswith(_RESERVED_PREFIXES)):
        return record
    by = _old_name(fields.cause, fields.by)
    why = _old_reasons(fields)
    if by == fields.by and why == fields.why:
        return record
    return replace(record, by=by, why=why, exact_by=fields.by)


def decode_record[S: Struct](record: S) -> S:
    """Return a stored record of any level in today's form."""
    fields: Any = record
    if fields.exact_by is not None:
        return replace(record, by=fields.exact_by, why=_without(fields.why, fields.verdicts), exact_by=None)
    if not (fields.why or fields.by.startswith(_RESERVED_PREFIXES)):
        return record
    cause, by = _cause_and_name(fields)
    returned = {entry[0] for entry in fields.tries}
    verdicts = tuple(
        [
            (offset, _VERDICT_OF_REASON[reason])
            for offset, reason in fields.why
            if reason in _VERDICT_OF_REASON and offset in returned
        ]
    )
    return replace(record, cause=cause, by=by, verdicts=verdicts, why=_without(fields.why, verdicts))


def _mode_of(request: Any) -> Mode:
    if request.attempts_max:
        return Mode.RECEIPTS
    if request.dead or request.extended:
        return Mode.HOLDER
    return Mode.SESSION


def _could_be_purge(request: Any) -> bool:
    """Return whether a request has only what a release sends for a purge. From 0.4.0 on, workers send ``resets``."""
    entries = request.again or request.results or request.reopened or request.dead or request.extended
    return not (entries or request.attempts_max or request.holder) and request.resets == -1


def _old_name(cause: int, name: str) -> str:
    if cause in _ACTIONS:
        return f"{_ACTIONS[cause]}:{name}"
    if cause in BROKER_NAMES:
        return BROKER_NAMES[cause]
    return _escaped(name)


def _escaped(name: str) -> str:
    """Return a client's name, changed if it would be taken for a cause."""
    if name.partition(":")[0] in _CAUSE_OF_ACTION:
        return f"(client) {name}"
    if name in _CAUSE_OF_NAME:
        return f"{name} (client)"
    return name


def _old_reasons(record: Any) -> tuple[tuple[int, str], ...]:
    returned = {entry[0] for entry in record.tries}
    reasons = []
    for offset, reason in _without(record.why, record.verdicts):
        if reason in _VERDICT_OF_REASON and offset in returned:
            reason = f"{reason} (client)"
        reasons.append((offset, reason))
    return (*reasons, *[(offset, _REASONS[verdict]) for offset, verdict in record.verdicts])


def _cause_and_name(record: Any) -> tuple[int, str]:
    if record.by in _CAUSE_OF_NAME:
        return _CAUSE_OF_NAME[record.by], ""
    action, colon, client_name = record.by.partition(":")
    cause = _CAUSE_OF_ACTION.get(action)
    if cause == Cause.PURGE:  # releases did not escape this name, but a purge only settles messages
        is_action = not (record.tries or record.why or record.reopened or record.given or record.leased)
    else:
        is_action = bool(colon)
    if cause is None or not is_action:
        return Cause.CONSUMER, record.by
    return cause, client_name


def _without(
    reasons: tuple[tuple[int, str], ...], verdicts: tuple[tuple[int, int], ...]
) -> tuple[tuple[int, str], ...]:
    """Return the reasons of the messages that have none of these verdicts."""
    if not verdicts:
        return reasons
    offsets = dict(verdicts)
    return tuple([entry for entry in reasons if entry[0] not in offsets])
