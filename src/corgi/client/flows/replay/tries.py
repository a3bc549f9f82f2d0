"""The operation ``step``: its tries, and the value or the failure that each stores."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, NoReturn, cast

from msgspec.structs import replace

from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.client.arguments import Duration, seconds
from corgi.client.consume.retry_policy import BACKOFF, BACKOFF_MAX, RetryPolicy, error_text
from corgi.client.flows.replay.errors import StepError, as_final
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.generated import replayed_value
from corgi.client.flows.replay.operations import Operation
from corgi.client.flows.replay.stored_errors import decode_error, encode_error
from corgi.client.flows.replay.transactions import UnreplayableError
from corgi.client.flows.replay.turns import Wait
from corgi.client.journals.requests import check_size
from corgi.client.value_types import ValueType
from corgi.client.values.supplements import supplement_of

Errors = type[Exception] | tuple[type[Exception], ...]


class StepOptions(NamedTuple):
    """The arguments of ``Context.step``, which only a step that runs has to validate."""

    attempts: int | None = None
    backoff: Duration = BACKOFF
    backoff_max: Duration = BACKOFF_MAX
    timeout: Duration | None = None
    final: Errors = ()

    def validated(self, chance: Callable[[], float]) -> tuple[RetryPolicy | None, float | None]:
        """Return the step's own retry policy, and its timeout in seconds. Raises CorgiError."""
        classes: tuple[object, ...] = self.final if isinstance(self.final, tuple) else (self.final,)
        if not all(isinstance(one, type) and issubclass(one, Exception) for one in classes):
            text = f"final must be an exception class or a tuple of them, not {self.final!r:.100}"
            raise StepError("invalid-argument", text)
        timeout_s = None if self.timeout is None else seconds(self.timeout, "the timeout of a step")
        if self.attempts is not None:
            return RetryPolicy.from_arguments(self.attempts, self.backoff, self.backoff_max, chance), timeout_s
        if self.backoff is not BACKOFF or self.backoff_max is not BACKOFF_MAX:
            raise StepError("invalid-argument", "a step's backoff needs its own attempts", hint="also pass attempts=")
        return None, timeout_s


NO_OPTIONS = StepOptions()


async def step(
    flow: Flow,
    name: str,
    type_: ValueType,
    work: Callable[[], Awaitable[Any]],
    options: StepOptions,
    action: Entry | None = None,
) -> Any:
    with flow.operation(name, EntryKind.STEP) as operation:
        operation.action = action
        if not flow.is_loaded:
            await flow.load()
        journal, tries = flow.journal, None
        if options is NO_OPTIONS and not journal.has_step(name) and flow.starts_at_once(operation):
            flow.operations.check_limit(name, 1)
            await (tries := Tries(flow, operation, type_, work, options)).run(None, None)
        if (stored := journal.get(EntryKind.STEP, name)) is not None and flow.receives_at_once(operation):
            return replayed_value(flow, type_, stored, name)
        if tries is None:
            await flow.reach(operation, operation.first)
        return await (tries or Tries(flow, operation, type_, work, options)).outcome()


class Tries:
    """The tries of one use of a step's name."""

    def __init__(
        self,
        flow: Flow,
        operation: Operation,
        type_: ValueType,
        work: Callable[[], Awaitable[Any]],
        options: StepOptions,
    ) -> None:
        self._flow = flow
        self._journal = flow.journal
        self._operation = operation
        self._name = operation.name
        self._type = type_
        self._work = work
        self._options = options
        self._backoffs = 0
        self._own: tuple[Entry, Exception] | None = None  # the last failure that this attempt has seen itself

    async def outcome(self) -> Any:
        """Of two overlapping attempts, the one that has stored a try first decides it."""
        flow, journal, operation, name = self._flow, self._journal, self._operation, self._name
        while True:
            failed, stored = self._failure(), journal.get(EntryKind.STEP, name)
            if journal.is_repeated(name, operation.generation):
                self._backoffs = 0
            elif failed is not None and failed.state == flows.BACKOFF:
                self._backoffs += 1
                if stored is None and journal.get(EntryKind.FAILED, name, operation.generation + 1) is None:
                    await flow.wait(operation, Wait(None, failed.time_ms + failed.number))
            elif stored is not None and (failed is None or journal.position(stored) < journal.position(failed)):
                value = replayed_value(flow, self._type, stored, name)
                await flow.receive(operation, journal.position(stored))
                return value
            elif failed is not None:
                await self._raise(failed)
            else:
                await self._try()
                continue
            operation.generation += 1

    def _failure(self) -> Entry | None:
        generation = self._operation.generation
        own = self._own[0] if self._own is not None and self._own[0].generation == generation else None
        return self._journal.get(EntryKind.FAILED, self._name, generation) or own

    async def _try(self) -> None:
        flow, name, known = self._flow, self._name, self._journal.count
        flow.refuse_if_stored(EntryKind.CALL, name)
        flow.operations.check_limit(name, 1)
        is_plain = self._options is NO_OPTIONS
        policy, timeout_s = (None, None) if is_plain else self._options.validated(flow.updates.shell.chance)
        await flow.start_work(self._operation)
        if self._journal.count == known or not (self._journal.get(EntryKind.STEP, name) or self._failure()):
            await self.run(policy, timeout_s)

    async def run(self, policy: RetryPolicy | None, timeout_s: float | None) -> None:
        """Do the work, and store its value or its failure."""
        flow, name = self._flow, self._name
        clock = flow.updates.shell.loop.time
        began = clock()
        try:
            returned = await (self._work() if timeout_s is None else self._work_within(timeout_s))
            with as_final:
                check_size(value := self._type.encode(returned), f"the value of the step {name!r}")
        except UnreplayableError as error:
            flow.interrupt(error)
            raise asyncio.CancelledError from None
        except Exception as error:  # noqa: BLE001 - the function receives it
            await self._store_failure(error, policy)
        else:
            took_ms = int((clock() - began) * 1000)
            await flow.update(Entry(EntryKind.STEP, name, bytes(value), took_ms, supplement=supplement_of(value)))

    async def _work_within(self, timeout_s: float) -> Any:
        timeout = asyncio.timeout(timeout_s)
        try:
            async with timeout:
                return await self._work()
        except TimeoutError:
            if timeout.expired():
                raise TimeoutError(f"the step {self._name!r} has exceeded its timeout of {timeout_s:g} s") from None
            raise

    async def _store_failure(self, error: Exception, policy: RetryPolicy | None) -> None:
        self._note_own(entry := self._failure_entry(error, policy), error)
        await self._flow.update(entry)

    def _failure_entry(self, error: Exception, policy: RetryPolicy | None) -> Entry:
        is_final = policy is None or isinstance(error, self._options.final)
        delay_s = None if is_final else cast("RetryPolicy", policy).decide(self._backoffs + 1, error)
        text, generation = error_text(error)[: flows.TEXT_CHARACTERS_MAX], self._operation.generation
        if delay_s is None:
            return Entry(EntryKind.FAILED, self._name, encode_error(error), 0, text, generation)
        return Entry(EntryKind.FAILED, self._name, None, int(delay_s * 1000), text, generation, flows.BACKOFF)

    def _note_own(self, entry: Entry, error: Exception) -> None:
        self._own = replace(entry, time_ms=int(self._flow.updates.now_ms())), error

    async def _raise(self, failed: Entry) -> NoReturn:
        await self._flow.receive(self._operation, self._journal.position(failed))
        is_own = self._own is not None and self._own[0].value == failed.value
        error = self._own[1] if self._own and is_own else decode_error(failed.value or b"", self._refuse)
        assert isinstance(error, Exception)
        self._own = None
        options = self._options
        self._flow.fail(
            self._operation, error, is_final=options.attempts is not None or isinstance(error, options.final)
        )
        try:
            raise error
        finally:
            del error  # its traceback keeps this frame

    def _refuse(self, subject: str) -> NoReturn:
        text = f"the step {self._name!r} has failed in an earlier attempt, and a replay lacks {subject}"
        hint = "catch that error inside the step, and return what the flow needs, or raise an error of your own"
        self._flow.refuse_replay(error := StepError.mismatch("invalid-step", text, hint))
        raise error
