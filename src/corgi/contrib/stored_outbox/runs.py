"""Sending one run: the steps of the protocol, and the handling of refused rows."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from secrets import token_hex
from typing import Protocol

from corgi import Check, Corgi, CorgiError
from corgi._internal import (
    CHECK_LIMIT_MAX,
    Draft,
    TopicRoute,
    check_outbox_jobs,
    check_outbox_requests,
    history_of,
    prepared_messages_of,
    record_outbox_jobs,
)
from corgi.base.ids import TopicId
from corgi.base.records import encode_batch
from corgi.contrib.stored_outbox.journal import Journal
from corgi.contrib.stored_outbox.requests import EarlyValues, send_requests, timed_suffix
from corgi.contrib.stored_outbox.rows import Claim, ClaimPage, Mark, Position, Row, job_tokens
from corgi.contrib.stored_outbox.statements import Applied, Run, Statements

logger = logging.getLogger("corgi.outbox")
CHECK_MS = 10_000  # until the cluster asks about the batch of a relay that has stopped
GAP_ERROR = "these rows may have been sent already, because a part of the journal was deleted or is in another cluster"
GAP_HINT = (
    "delete the rows that must not be repeated; then run `python -m corgi.contrib.sqlalchemy confirm`,"
    " or with Django `manage.py corgi_outbox confirm`"
)
EnsureTopic = Callable[[Corgi, str, Sequence[Row]], Awaitable[None]]  # makes a topic ready for these rows


class OvertakenError(Exception):
    """The journal has an entry for one of a run's rows, which the table did not show when they were read."""


class Transact(Protocol):
    """Calls a function in a transaction of its own, and returns the connection."""

    async def __call__[T](self, work: Callable[[Statements], T], /) -> T: ...


@dataclass(slots=True)
class Witness:
    """What a relay has seen of its table, also with earlier clients.

    Attributes:
        since_ms: When it started.
        position: Where it last left the table.
    """

    since_ms: int
    position: Position = field(default_factory=Position)

    def unsent_from_ms(self, page: ClaimPage) -> int | None:
        """Return from when on the rows are known not to have been sent in a page's gap, or None.

        A gap within a journal shows that the database has lost commits. A new journal, as after the promotion of a
        standby, does not. The relay then vouches for the rows of its own time, unless the table has gone back.
        """
        seen, start = self.position, page.start
        has_gone_back = bool(seen.journal) and (start.journal != seen.journal or start.offset < seen.offset)
        return None if has_gone_back or start.journal in ("", page.end.journal) else self.since_ms


class Runs:
    """Sends runs through one client. After an exception, the rows are read and sent again."""

    def __init__(self, mq: Corgi, transact: Transact, producer: str, identity: str, witness: Witness) -> None:
        self.early = EarlyValues()
        self._witness = witness
        self._mq = mq
        self._prepared = prepared_messages_of(mq)
        self._transact = transact
        self._producer = producer
        self._identity = identity
        self._journal = Journal(mq, producer)
        self._applying = asyncio.Lock()
        self._position = Position()  # the table's, as last seen

    def can_claim(self, run: Run) -> bool:
        """Return whether the journal works, and the table follows it. Otherwise, call ``open_journal``."""
        return run.base.journal == self._journal.identity

    async def open_journal(self) -> None:
        """Write to the journal and apply it, so that a journal that fails leaves no batches prepared."""
        await self._is_marked_at(await self._journal.open(), "", ())

    async def send(self, run: Run, route: TopicRoute, partition: int) -> None:
        """Send rows that have no mark. Raises OvertakenError if another relay was faster."""
        rows = run.rows
        if any(row.partition_number not in (None, partition) for row in rows):
            raise CorgiError("unknown-partition", f"{route.name} has partitions 0 to {route.partitions - 1}")
        if job_tokens(rows):
            check_outbox_jobs(route)
        now_ms = int(time.time() * 1000)  # after a long outage, the retention could delete an older message at once
        batch = encode_batch([(row.message_key, row.message_value, row.header_list(), now_ms) for row in rows])
        run_id = f"{self._identity}-{rows[0].token}-{run.base.offset}-{token_hex(12)}"
        mark = Mark(run_id, self._history, int(route.topic), partition)
        draft = Draft(route, partition, None, batch)
        prepared = await self._prepared.store(draft, run_id, self._producer, CHECK_MS, CHECK_LIMIT_MAX)
        claim = Claim(mark, [row.id for row in rows], [row.token for row in rows])
        claimed_at = await self._journal.claim(run.base, claim)  # after an error it may be stored, so a check decides
        if await self._is_marked_at(claimed_at, run_id, claim.ids):
            await self.finish(rows, route, mark)
            return
        if not await self._journal.is_valid(claimed_at):
            with suppress(CorgiError):  # a check follows
                await prepared.rollback()
        raise OvertakenError

    async def finish(self, rows: Sequence[Row], route: TopicRoute, mark: Mark) -> None:
        """Commit the batch of marked rows, record the offsets of its jobs, and delete the rows."""
        code = await self._commit(route, mark)
        if code == "transaction-aborted":  # by an operator
            await self._transact(lambda table: table.unmark(mark))
        elif code is None or (code == "unknown-transaction" and mark.origin == self._history):
            if tokens := job_tokens(rows):
                if mark.run_topic != route.topic:
                    raise CorgiError("unsettled", f"the client's metadata of {route.name!r} is outdated")
                await record_outbox_jobs(self._mq, route, mark.run_partition, tokens)
            await self._transact(lambda table: table.delete(rows, mark))
        else:
            text = "the topic or the cluster was replaced while this message was being sent"
            hint = "set the row's run_id to NULL to send it again, or delete the row"
            await self.refuse(rows, CorgiError("outcome-unknown", text, hint=hint), hold=True)

    async def send_requests(self, run: Run, route: TopicRoute, partition: int) -> None:
        """Send rows that are requests, and mark them first. Raises OvertakenError if another relay was faster."""
        rows, mark = run.rows, run.mark
        if mark is None:
            await check_outbox_requests(self._mq, route, partition)  # so that no mark grows old during a refusal
            run_id = f"{self._identity}-{rows[0].token}-{run.base.offset}-{timed_suffix()}"
            mark = Mark(run_id, self._history, int(route.topic), partition)
            claim = Claim(mark, [row.id for row in rows], [row.token for row in rows])
            if not await self._is_marked_at(await self._journal.claim(run.base, claim), run_id, claim.ids):
                raise OvertakenError
        outcomes = await send_requests(self._mq, rows, route, mark)
        if outcomes.sent:
            await self._transact(lambda table: table.delete(outcomes.sent, mark))
        for row, error in outcomes.refused:
            is_new = await self._transact(partial(Statements.hold_request, row=row))
            now = asyncio.get_running_loop().time()
            if not (is_new and error.code == "unknown-job" and self.early.wait(row.id, now)):
                await self.refuse([row], error, hold=True)
        if outcomes.error is not None:
            raise outcomes.error
        if outcomes.refused and not outcomes.is_stale:  # the next attempt gets a new mark
            await self._transact(lambda table: table.unmark_rows(rows, mark))

    async def answer(self, check: Check) -> None:
        """Settle an abandoned batch of this table, unless it has a mark. The lanes commit those.

        A valid claim without a mark has lost its rows in a failover or a restore. Its batch is committed, because a
        later restore could bring the rows back, and would take a forgotten rollback for a commit.
        """
        if check.id.count("-") != 3:
            return
        identity, first_token, base_offset, _ = check.id.split("-")
        if identity != await self._transact(Statements.identity):
            return
        fenced_at = await self._journal.fence(int(first_token))
        if not await self._is_marked_at(fenced_at, check.id, ()):
            is_claimed = await self._journal.has_valid_claim(check.id, int(base_offset), fenced_at)
            with suppress(CorgiError):  # it has been settled since the check, or the cluster asks again
                await self._mq.settle(check, commit=is_claimed)

    async def refuse(self, rows: Sequence[Row], error: CorgiError, *, hold: bool) -> None:
        await self._transact(lambda table: table.refuse(rows, str(error), hold=hold))
        if hold:
            logger.error("the outbox %r cannot send its row %d: %s", self._producer, rows[0].id, error)

    async def _is_marked_at(self, last: Position, run_id: str, ids: Sequence[int]) -> bool:
        """Apply the journal up to and including ``last``, and return whether the table then has a batch's mark.

        The transaction that reads the position also searches for the mark, so that no failover separates the two.
        """
        async with self._applying:
            while True:
                async with aclosing(self._journal.pages(self._position, last)) as pages:
                    async for page in pages:
                        applied = await self._apply(page, run_id, ids)
                        if applied.position.journal == last.journal and applied.position.offset > last.offset:
                            self._witness.position = applied.position
                            return applied.is_marked
                        if applied.position != page.end:  # another relay has moved it, or the database has lost commits
                            break

    async def _apply(self, page: ClaimPage, run_id: str, ids: Sequence[int]) -> Applied:
        """Raises "offset-out-of-range" if the rows wait for an operator."""
        unsent_from_ms = self._witness.unsent_from_ms(page)
        applied = await self._transact(lambda table: table.apply(page, run_id, ids, unsent_from_ms))
        self._position = applied.position
        if applied.is_blocked:
            self._journal.identity = None  # so that the next attempts prepare no batches
            raise CorgiError("offset-out-of-range", GAP_ERROR, hint=GAP_HINT)
        return applied

    async def _commit(self, route: TopicRoute, mark: Mark) -> str | None:
        """Return None, or the code of an error that a repetition would not change."""
        topic, partition = TopicId(mark.run_topic), mark.run_partition
        is_routed = topic == route.topic and partition < route.partitions
        if not is_routed and not await self._prepared.has_partition(route.name, topic, partition):
            return "unknown-topic"
        group = int(route.groups[partition]) if is_routed else 0
        try:
            await self._prepared.settle(mark.run_id, topic, partition, commit=True, group=group)
        except CorgiError as error:
            if error.code not in ("transaction-aborted", "unknown-transaction"):
                raise
            return error.code
        return None

    @property
    def _history(self) -> str:
        return history_of(self._mq.topics)
