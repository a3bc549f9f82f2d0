"""Continuing a flow as a fresh one. Its job and its ID stay, and its journal begins another *life*."""

import asyncio
from typing import NoReturn

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs import flows
from corgi.base.jobs.declarations import ARGUMENT_TYPE
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.base.jobs.job_results import SUPPLEMENT, supplement_in
from corgi.client.consume.retry_policy import Waiting
from corgi.client.flows.replay.errors import StepError
from corgi.client.flows.replay.flow import Flow
from corgi.client.journals.journal import Journal
from corgi.client.journals.requests import check_size
from corgi.client.messages import Message


class Continuing(Waiting):
    """Interrupts a function that continues with this job's argument."""

    def __init__(self, job: Message[bytes]) -> None:
        super().__init__(0)
        self.job = job


def argument_in(journal: Journal) -> Message[bytes] | None:
    """Return the argument of a later life, in the form of a job."""
    if (entry := journal.get(EntryKind.BEGINNING, "")) is None:
        return None
    headers = (ARGUMENT_TYPE, entry.text.encode()), *[(SUPPLEMENT, entry.supplement)] * bool(entry.supplement)
    return Message(timestamp=entry.time_ms, value=entry.value, headers=headers)


async def begin_next_life(flow: Flow, job: Message[bytes]) -> None:
    """Replace the journal of a function that has ended. Its unread values go on, unless a wait had their name."""
    journal, life = flow.journal, flow.journal.life
    type_, supplement = (job.header(ARGUMENT_TYPE) or b"").decode(), supplement_in(job.headers)
    beginning = Entry(EntryKind.BEGINNING, "", job.value and bytes(job.value), text=type_, supplement=supplement)
    while journal.life == life:
        unread = [
            replace(sent, state="")
            for name, values in journal.values.items()
            if journal.get(EntryKind.WAIT, name) is None
            for number, sent in enumerate(values)
            if (name, number) not in flow.received and journal.get(EntryKind.SET_ASIDE, name, number) is None
        ]
        if sum([sent.size for sent in unread]) > flows.VALUE_BYTES_MAX:
            text = f"the values that the flow has not read exceed the {flows.VALUE_BYTES_MAX} bytes that it can pass on"
            raise StepError("record-too-large", text, hint="receive them before it continues as new")
        entries = replace(beginning, number=journal.count), *unread
        try:
            await flow.updates.update(flow.job, Journal(journal.token), entries, life=life)
        except CorgiError as error:
            if error.code == "job-over":  # it may be a repeated request
                return
            if error.code != "checkpoint-moved":
                raise
            await flow.updates.update(flow.job, journal, ())
            if journal.count == entries[0].number:  # an overlapping attempt has opened a saga, so a replay must decide
                return
        else:
            return


async def continue_as_new(flow: Flow, job: Message[bytes]) -> NoReturn:
    """End the function, and leave the rest to ``begin_next_life``."""
    with flow.operation("continue as new", EntryKind.BEGINNING) as operation:
        await flow.load()
        if flow.turns.stopper is not None:
            raise StepError("invalid-step", "a flow cannot continue as new inside a saga", hint="leave its block first")
        check_size(job.value or b"", "the argument of continue_as_new")
        await flow.start(operation)
    await flow.returned()
    flow.interrupt(Continuing(job))
    raise asyncio.CancelledError
