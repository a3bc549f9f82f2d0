"""The operation ``transaction``: a step whose outcome a row in the user's database decides.

1. The attempt commits an open row for the step, or finds one.
2. It reads the journal, and stops if that has the outcome.
3. One transaction locks that very row if it is still open, runs the work, and writes the value to the row.
   After any error, the attempt writes the failure to the row instead, unless it has a value.
4. It copies the row's outcome to the journal.
5. It deletes the row. A child's value stays, for the child that may replace it.

An attempt that pauses after step 2 cannot repeat the work: by then its row has an outcome or is gone. One that inserts
a new row after step 5 finds the outcome in step 2. No transaction is open while an attempt waits for its journal.
"""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple, Protocol, override
from weakref import WeakSet

from corgi.base.jobs.flows import Entry, EntryKind, Parent
from corgi.client.consume.handlers.threads import future_safe
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.flows.replay.callers import callers_of
from corgi.client.flows.replay.checkpoint_rows import Checkpoint, CheckpointTable, State
from corgi.client.flows.replay.checkpoint_sweeps import sweep
from corgi.client.flows.replay.errors import StepError, as_final
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.operations import Operation
from corgi.client.flows.replay.step_work import InThread
from corgi.client.flows.replay.transactions import UnreplayableError
from corgi.client.flows.replay.tries import NO_OPTIONS, StepOptions, Tries
from corgi.client.flows.replay.unawaited import refuse_dropped
from corgi.client.journals.requests import check_size
from corgi.client.value_types import ValueType
from corgi.client.values.supplements import supplement_of

logger = logging.getLogger("corgi.client")


class Guard(NamedTuple):
    """What precedes and follows the work in its transaction. ``cancel`` undoes ``begin`` under autocommit."""

    begin: Callable[[CheckpointTable], bool] = lambda _: True
    finish: Callable[[CheckpointTable, Any], Any] = lambda _, value: value
    cancel: Callable[[CheckpointTable], None] = lambda _: None


class StepDatabase(Protocol):
    """A database with an outbox's table. With ``is_async``, its methods are coroutine functions."""

    @property
    def is_async(self) -> bool: ...

    @property
    def identity(self) -> object:
        """Equal for those that use one table."""

    def own(self, statements: Callable[[CheckpointTable], Any], /) -> Any:
        """Run and commit statements of Corgi's."""

    def run(self, work: Callable[[Any], Any], guard: Guard, /) -> Any:
        """Commit the work within its guard. Return the result of ``finish``, or None if ``begin`` refuses."""


class DatabaseProvider(Protocol):
    """An outbox's table."""

    def step_database(self, source: object) -> StepDatabase | None:
        """Return the database that the user's engine or alias stands for, if it has this table."""


DATABASE_PROVIDERS: WeakSet[DatabaseProvider] = WeakSet()


def prepared(
    name: str,
    source: object,
    work: Callable[..., Any],
    arguments: Callable[[], AbstractContextManager[tuple[Any, ...]]],
    options: StepOptions,
) -> tuple[StepDatabase, Callable[[Any], Any]]:
    """Validate the arguments of ``transaction``. Return its database, and its work as a function of the connection.

    The block of ``arguments`` is inside the transaction, so that its refusal rolls that back.
    """
    database = _database_of(source)
    if options.timeout is not None:
        text = f"the transaction {name!r} takes no timeout, because it could still commit afterwards"
        raise StepError("invalid-argument", text, hint="set the database's own limit on statements")

    def start(connection: object, *own: object) -> Any:
        returned = work(connection, *own)
        if inspect.isawaitable(returned) == database.is_async:
            return returned
        if inspect.iscoroutine(returned):
            returned.close()
        hint = "pass a coroutine function with an asyncio engine, and otherwise a plain function"
        raise StepError("invalid-step", f"the work of the transaction {name!r} does not suit its database", hint=hint)

    def bound(connection: object) -> Any:
        with arguments() as own:
            returned = start(connection, *own)
        refuse_dropped()
        return returned

    async def bound_async(connection: object) -> Any:
        with arguments() as own:
            returned = await start(connection, *own)
        refuse_dropped()
        return returned

    return database, bound_async if database.is_async else bound


def run_directly(name: str, source: object, work: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Commit the work of a plain function that is not running as a job."""
    database, bound = prepared(name, source, work, lambda: nullcontext(arguments), NO_OPTIONS)
    returned = database.run(bound, Guard())
    return asyncio.run(returned) if database.is_async else returned


def _database_of(source: object) -> StepDatabase:
    found = {one.identity: one for provider in list(DATABASE_PROVIDERS) if (one := provider.step_database(source))}
    if len(found) > 1:
        text = f"{source!r:.100} has stored outboxes with different tables"
        raise StepError("invalid-argument", text, hint="give its outboxes one table, and different producer names")
    if not found:
        hint = (
            "create a StoredOutbox or an AsyncStoredOutbox, and pass its engine or a sessionmaker of that;"
            " with Django, install corgi.contrib.django.stored_outbox, and pass the alias of a database"
        )
        raise StepError("invalid-argument", f"{source!r:.100} is not a database with a stored outbox", hint=hint)
    return found.popitem()[1]


class Transaction(NamedTuple):
    """A call of ``transaction``. ``as_step`` runs a function as the work of a step, which may have hooks."""

    database: StepDatabase
    key: bytes
    work: Callable[[Any], Any]
    as_step: Callable[[partial[Any]], Awaitable[Any]]
    has_hooks: bool
    in_thread: InThread


async def transaction(flow: Flow, name: str, type_: ValueType, call: Transaction, options: StepOptions) -> Any:
    with flow.operation(name, EntryKind.STEP) as operation:
        await flow.load()
        await flow.reach(operation, operation.first)
        return await _TransactionTries(flow, operation, type_, call, options).outcome()


class _TransactionTries(Tries):
    def __init__(
        self, flow: Flow, operation: Operation, type_: ValueType, call: Transaction, options: StepOptions
    ) -> None:
        super().__init__(flow, operation, type_, partial(asyncio.sleep, 0), options)
        self._call = call

    @property
    def _this_try(self) -> str:
        return f"{self._journal.token.decode()}/{self._operation.generation}"

    @override
    async def _try(self) -> None:
        """Take the module's steps. ``outcome`` calls this again if another attempt has taken the row away."""
        flow, job, token = self._flow, self._flow.job, self._journal.token
        flow.refuse_if_stored(EntryKind.CALL, self._name)
        flow.operations.check_limit(self._name, 1)
        policy, _ = self._options.validated(flow.updates.shell.chance)
        await flow.start(self._operation)
        await self._tidy(sweep(flow.updates, self._call.database.identity, job.topic, self._statements))
        flows = [Parent(job.topic, job.partition, token), *callers_of(job, token)]
        history, now_ms = str(flow.updates.shell.core.routing.history), int(flow.updates.now_ms())
        row = await self._decisive(lambda table: table.open(self._call.key, flows, history, now_ms))
        await flow.update(awaits=int(not self._journal.count))  # that creates the journal, which sweeps ask for
        if row is not None and not self._is_decided():
            if row.state == State.OPEN:
                row = await self._run(row, policy)
            elif row.state == State.FAILED and row.failed_try != self._this_try:
                await self._decisive(partial(CheckpointTable.delete, row=row))  # that of an earlier try
                return
            await self._copy(row)
        if row is not None and self._is_spent(row, is_child=len(flows) > 1):
            await self._tidy(self._statements(partial(CheckpointTable.delete, row=row)))

    def _is_decided(self) -> bool:
        return self._journal.get(EntryKind.STEP, self._name) is not None or self._failure() is not None

    def _is_spent(self, row: Checkpoint, *, is_child: bool) -> bool:
        if row.state == State.DONE:
            return not is_child and self._journal.get(EntryKind.STEP, self._name) is not None
        return row.state == State.OPEN or row.failed_try == self._this_try

    async def _run(self, row: Checkpoint, policy: RetryPolicy | None) -> Checkpoint | None:
        """Return the row with its outcome, or None if another attempt has deleted it."""
        call, clock = self._call, self._flow.updates.shell.loop.time
        began = clock()

        def finish(table: CheckpointTable, returned: object) -> Entry:
            with as_final:
                check_size(value := self._type.encode(returned), f"the value of the step {self._name!r}")
            took_ms = int((clock() - began) * 1000)
            entry = Entry(EntryKind.STEP, self._name, bytes(value), took_ms, supplement=supplement_of(value))
            if not table.finish(row, entry):
                raise self._rolled_back()
            return entry

        guard = Guard(lambda table: table.begin(row), finish, lambda table: table.reopen(row))
        try:
            entry = await call.as_step(partial(call.database.run, call.work, guard))
        except UnreplayableError as error:
            self._flow.interrupt(error)
            raise asyncio.CancelledError from None
        except Exception as error:  # noqa: BLE001 - the function receives it, unless the commit has succeeded
            return await self._fail(row, error, policy)
        if entry is None or call.has_hooks:  # only the row shows what another attempt or a hook has done
            return await self._fail(row, self._rolled_back(), policy)
        return row._replace(state=State.DONE, entry=entry)

    async def _fail(self, row: Checkpoint, error: Exception, policy: RetryPolicy | None) -> Checkpoint | None:
        entry, this_try = self._failure_entry(error, policy), self._this_try
        found = await self._decisive(lambda table: table.fail(row, entry, this_try))
        if found is not None and found.entry == entry:
            self._note_own(entry, error)
        return found

    async def _copy(self, row: Checkpoint | None) -> None:
        if row is None:
            await self._flow.update()
        elif row.entry is None:
            text = f"the work of the transaction {self._name!r} has committed a part of its writes, and then stopped"
            hint = f"remove its COMMIT or DDL; undo those writes, delete the outbox's row {row.id}, and retry the job"
            self._flow.interrupt(StepError("invalid-step", text, hint=hint))
            raise asyncio.CancelledError
        else:
            await self._flow.update(row.entry)

    def _rolled_back(self) -> StepError:
        text = f"the transaction {self._name!r} was rolled back before its value was written"
        return StepError("invalid-step", text, hint="let its errors pass, or catch them around a savepoint")

    async def _statements(self, statements: Callable[[CheckpointTable], Any]) -> Any:
        own = partial(self._call.database.own, statements)
        return await (own() if self._call.database.is_async else self._call.in_thread(future_safe(own)))

    async def _decisive(self, statements: Callable[[CheckpointTable], Checkpoint | None]) -> Checkpoint | None:
        """An error fails the attempt. The function must not see it, because the work may have been committed."""
        try:
            row: Checkpoint | None = await self._statements(statements)
        except Exception as error:  # noqa: BLE001 - the attempt raises it
            self._flow.interrupt(error)
            raise asyncio.CancelledError from None
        return row

    async def _tidy(self, deletion: Awaitable[object]) -> None:
        try:
            with suppress(StepError):  # a misuse, which the transaction itself reports
                await deletion
        except Exception as error:  # noqa: BLE001 - of any database driver
            logger.warning("a later transaction of %s will delete its old rows: %s", self._flow.job.topic, error)
