"""Receipts, and the settlement of messages by receipt.

A receipt holds everything that a settlement needs, so any client can perform it. It is not a credential: the nodes
check the caller's permissions as for any other settlement.
"""

import asyncio
import base64
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Literal, NamedTuple, override

import msgspec
from msgspec import Meta

from corgi.base.cluster.incarnation import HISTORY_BYTES, foreign_receipt
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.dead_letters import ERROR_CHARACTERS_MAX, TRACEBACK_BYTES_MAX
from corgi.base.jobs.job_results import TOKEN_CHARACTERS, token_of
from corgi.base.jobs.retry_tracebacks import group_tracebacks
from corgi.base.jobs.settlements import Cause, Mode
from corgi.base.limits import HEADER_BYTES_MAX, MIB
from corgi.client.arguments import NAME_MAX, Duration, seconds
from corgi.client.consume.leases.held_messages import QueueMessage
from corgi.client.consume.result_batches import pack
from corgi.client.consume.result_records import result_record, result_routes
from corgi.client.consume.retry_policy import ATTEMPTS_MAX, Rejected, RetryPolicy, reason_text, retry_request
from corgi.client.consume.tracebacks import Reason, traceback_in
from corgi.client.core.queue_workers import UNKNOWN_RESETS
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.publish.transactions import Part
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.queue_bounds import DELAY_MS_MAX, LEASE_MS_MAX, REASON_MAX
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply

DEAD_LETTER_RETRY_S = 30.0  # the backoff of a message whose dead letter cannot be written
REQUEST_VERDICTS_MAX = 1_000
RECEIVE_BYTES = 4 * MIB  # of the values that are leased at once, beyond the first message
REQUEST_LETTERS_MAX = 80

assert REQUEST_LETTERS_MAX * (4 * ERROR_CHARACTERS_MAX + TRACEBACK_BYTES_MAX + 500) < HEADER_BYTES_MAX

_Natural = Annotated[int, Meta(ge=0, lt=2**31)]
_Name = Annotated[str, Meta(min_length=1, max_length=NAME_MAX)]


class Leased(NamedTuple):
    """A message to settle by receipt.

    Attributes:
        message: The message.
        attempt: The number of this delivery attempt, starting at 1.
        receipt: Identifies this delivery to `mq.leases`.
    """

    message: Message[bytes]
    attempt: int
    receipt: str


class Verdict(NamedTuple):
    """What `mq.leases.settle` shall do with one message.

    Attributes:
        receipt: The message's receipt.
        action: `"ack"`, `"retry"`, `"reject"` or `"extend"`. A retry of the last attempt rejects the message.
        after: For a retry, its delay: at most 30 days, and by default 1 s, doubling up to 1 h. For an extension,
            the time from now until the lease ends: at most 12 hours.
        reason: The error, for the trace or the dead letter.
    """

    receipt: str
    action: Literal["ack", "retry", "reject", "extend"]
    after: Duration | None = None
    reason: str | BaseException = ""


class Receipt(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One delivery of a message to the worker named ``holder``. ``resets`` is that of its ``WorkReply``.

    ``polled``: it comes from a ``Poll``, and not from a worker. ``history`` names the cluster and its incarnation,
    because another one uses the same topic ids and offsets for other messages. Release 0.4.0 omits it.
    ``token`` is that of a submitted job.
    """

    topic_id: _Natural
    partition: _Natural
    offset: Annotated[int, Meta(ge=0, le=2**62)]
    group: _Name
    holder: _Name
    attempt: _Natural
    attempts: Annotated[int, Meta(ge=1, le=ATTEMPTS_MAX)]
    resets: Annotated[int, Meta(ge=UNKNOWN_RESETS, lt=2**31)] = UNKNOWN_RESETS
    polled: bool = False
    history: Annotated[str, Meta(max_length=2 * HISTORY_BYTES)] = ""
    token: Annotated[bytes, Meta(min_length=TOKEN_CHARACTERS, max_length=TOKEN_CHARACTERS)] | None = None

    @override
    def __str__(self) -> str:
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).rstrip(b"=").decode()


_decode_receipt = msgspec.msgpack.Decoder(Receipt).decode
_decode_fields = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def receipt_of(message: QueueMessage[Any], attempts: int, resets: int) -> Receipt:
    """Return the receipt of a message that a worker of this process has received."""
    work = message.held.work
    spec = work.spec
    return Receipt(
        spec.topic, spec.partition, message.offset, spec.group, spec.worker, message.attempt, attempts, resets,
        history=work.history, token=token_of(message.headers) if message.headers else None,
    )  # fmt: skip


def parse_receipt(text: str) -> Receipt:
    """Raises CorgiError "invalid-argument"."""
    try:
        return _decode_receipt(_receipt_bytes(text))
    except ValueError, TypeError, msgspec.DecodeError, RecursionError:
        raise CorgiError("invalid-argument", "the receipt is malformed", hint="send it unchanged") from None


def _receipt_bytes(text: str) -> bytes:
    return base64.b64decode(text.replace("-", "+").replace("_", "/") + "==")


def _predates_tokens(text: str) -> bool:
    """Return whether a valid receipt is from a release before 0.7.0, and so does not show if its job was submitted."""
    return len(_decode_fields(_receipt_bytes(text))) <= Receipt.__struct_fields__.index("token")


def lease_seconds(lease: Duration | None) -> float:
    """Validate the length of a timed lease. Raises CorgiError "invalid-argument"."""
    lease_s = None if lease is None else seconds(lease, "lease", zero=True)
    if lease_s is None or lease_s > LEASE_MS_MAX / 1000:
        hint = "extend it again before it ends"
        raise CorgiError("invalid-argument", f"a lease must be a duration of at most 12h, not {lease!r}", hint=hint)
    return lease_s


class _Entry(NamedTuple):
    """A validated verdict. ``action`` is "dead" if the message is to be dead-lettered."""

    position: int
    receipt: Receipt
    action: str
    after_ms: int
    verdict: Verdict


async def settle(
    shell: Shell, topic: str, verdicts: Sequence[Verdict], *, as_worker: bool = False
) -> list[CorgiError | None]:
    """Store the verdicts durably, and return the error of each, if any. Raises CorgiError if the topic is unknown.

    ``as_worker``: the verdicts come from the worker, and do not apply to a lease that has been extended.
    """
    route = await route_of(shell, topic)
    errors: list[CorgiError | None] = [None] * len(verdicts)
    together: dict[tuple[object, ...], list[_Entry]] = {}
    for position, verdict in enumerate(verdicts):
        try:
            entry = _entry_of(shell, route, position, verdict)
        except CorgiError as error:
            errors[position] = error.copy()
            continue
        one = entry.receipt
        kind = entry.action if entry.action in ("dead", "extend") else ""  # these can fail for reasons of their own
        request = one.partition, one.group, one.holder, one.attempts, one.resets, one.polled, one.history, kind
        together.setdefault(request, []).append(entry)

    requests = [part for some in together.values() for part in _requests(some)]
    await asyncio.gather(*[_record(shell, route, entries, errors, as_worker=as_worker) for entries in requests])
    return errors


async def _record(
    shell: Shell, route: TopicRoute, entries: list[_Entry], errors: list[CorgiError | None], *, as_worker: bool
) -> None:
    """Send one request, and put each entry's error at its position."""
    try:
        outcomes = await _send(shell, route, entries, as_worker=as_worker)
    except CorgiError as error:
        outcomes = [error.copy()] * len(entries)  # its traceback refers to this frame, and so to ``errors``
        retries = [one._replace(action="retry") for one in entries if one.verdict.action == "retry"]
        if retries and entries[0].action == "dead" and error.code == "permission-denied":
            # A token for one queue cannot cause dead letters, so its retries continue.
            await _record(shell, route, retries, errors, as_worker=as_worker)
            entries = [entry for entry in entries if entry.verdict.action != "retry"]
    for entry, outcome in zip(entries, outcomes, strict=False):
        errors[entry.position] = outcome


async def acknowledge_with_result(shell: Shell, topic: str, receipt: str, result: bytes) -> None:
    """Store a submitted job's result atomically with its acknowledgement. A job that has ended keeps its outcome.

    A message that was published and not submitted is only acknowledged, as by a worker with results.

    Raises:
        CorgiError: `invalid-argument` unless the receipt is from the topic's `results_group`, `record-too-large`,
            `unsupported-version` for a receipt of an earlier release, or the error of a verdict.
    """
    route = await route_of(shell, topic)
    entry = _entry_of(shell, route, 0, Verdict(receipt, "ack"))
    delivery = entry.receipt
    target = (await result_routes(shell, [route], delivery.group))[route.name]
    if _predates_tokens(receipt):
        text = "the receipt cannot store a result, because a release before 0.7.0 issued it"
        raise CorgiError("unsupported-version", text, hint="receive the job again")
    records = (
        [] if delivery.token is None else [result_record(shell, target, delivery.partition, delivery.token, result)]
    )
    [error] = await _send(shell, route, [entry], as_worker=False, results=pack(records))
    if error is not None:
        raise error


def _requests(entries: list[_Entry]) -> list[list[_Entry]]:
    has_tracebacks = entries[0].action == "dead" or any(_has_traceback(entry.verdict.reason) for entry in entries)
    step = REQUEST_LETTERS_MAX if has_tracebacks else REQUEST_VERDICTS_MAX
    return [entries[at : at + step] for at in range(0, len(entries), step)]


def _has_traceback(reason: str | BaseException) -> bool:
    return isinstance(reason, BaseException | Reason)


def _entry_of(shell: Shell, route: TopicRoute, position: int, verdict: Any) -> _Entry:
    if not isinstance(verdict, Verdict):
        raise CorgiError("invalid-argument", f"a verdict must be a corgi.Verdict, not {type(verdict).__name__}")
    receipt = parse_receipt(verdict.receipt)
    if receipt.history not in ("", shell.core.routing.history):
        raise foreign_receipt()
    if receipt.topic_id != route.topic or receipt.partition >= route.partitions:
        raise CorgiError("invalid-argument", f"the receipt does not belong to the topic {route.name!r}")
    action: str = verdict.action
    after_s: float | None = 0.0
    if action == "extend":
        after_s = lease_seconds(verdict.after)
    elif action in ("retry", "reject"):
        policy = RetryPolicy.from_arguments(receipt.attempts, chance=shell.chance)
        request = retry_request(verdict.after, DELAY_MS_MAX / 1000)
        after_s = policy.decide(max(receipt.attempt, 1), request if action == "retry" else Rejected())
        if after_s is None:
            action, after_s = "dead", DEAD_LETTER_RETRY_S if request.after_s is None else request.after_s
    elif action != "ack":
        raise CorgiError("invalid-argument", f"action must be 'ack', 'retry', 'reject' or 'extend', not {action!r}")
    return _Entry(position, receipt, action, int((after_s or 0) * 1000), verdict)


def _mode_for(entries: Iterable[_Entry], *, as_worker: bool) -> Mode:
    if not as_worker:
        return Mode.RECEIPTS
    if any(entry.action in ("dead", "extend") for entry in entries):
        return Mode.HOLDER
    return Mode.SESSION


@write_call
async def _send(
    shell: Shell, route: TopicRoute, entries: list[_Entry], *, as_worker: bool, results: Sequence[Part] = ()
) -> list[CorgiError | None]:
    """Send the entries of one holder in one partition. If it has several for one message, an acknowledgement wins."""
    first = entries[0].receipt
    ordered = sorted(entries, key=lambda entry: (entry.receipt.attempt, entry.action == "ack"))
    latest = {Offset(entry.receipt.offset): entry for entry in ordered}

    def having(action: str) -> list[tuple[Offset, _Entry]]:
        return [(offset, entry) for offset, entry in latest.items() if entry.action == action]

    dead = {offset: reason_text(entry.verdict.reason) for offset, entry in having("dead")}
    retried = {offset: reason_text(entry.verdict.reason) for offset, entry in having("retry")}
    request = SettleMessages(
        TopicId(first.topic_id),
        first.partition,
        first.group,
        done=tuple([offset for offset, _ in having("ack")]),
        again=tuple([(offset, entry.after_ms) for offset, entry in having("retry")]),
        results=tuple([(part.topic, part.partition, len(part.batch)) for part in results]),
        worker=shell.process_name[:NAME_MAX],
        reasons=tuple([(offset, reason[:REASON_MAX]) for offset, reason in retried.items()]),
        holder=first.holder,
        attempts=tuple([(offset, entry.receipt.attempt) for offset, entry in latest.items()]),
        resets=first.resets,
        dead=tuple([(offset, reason[:ERROR_CHARACTERS_MAX] or "rejected") for offset, reason in dead.items()]),
        extended=tuple([(offset, entry.after_ms) for offset, entry in having("extend")]),
        attempts_max=0 if as_worker else first.attempts,
        polled=first.polled,
        history=first.history,
        cause=Cause.CONSUMER,
        mode=_mode_for(latest.values(), as_worker=as_worker),
        tracebacks=tuple([(offset, traceback_in(reason)) for offset, reason in dead.items() if traceback_in(reason)]),
        retry_tracebacks=group_tracebacks([(offset, traceback_in(reason)) for offset, reason in retried.items()]),
    )
    payload = [part.batch for part in results]
    reply = await ask_for(shell, request, SettleMessagesReply, group=route.groups[first.partition], payload=payload)
    return [_outcome(reply, entry.receipt.offset) for entry in entries]


def _outcome(reply: SettleMessagesReply, offset: int) -> CorgiError | None:
    if offset in reply.refused:
        return CorgiError("offset-out-of-range", "the receipt's message is not stored")
    if offset in (reply.stale or ()):
        return CorgiError("not-delivered", "the receipt's lease has ended", hint="extend a lease before it expires")
    return None
