"""The reset of a consumer group, whose progress is stored in several Paxos groups (ADR 90).

The coordinator runs one reset of a consumer group at a time, in the order of the requests:

1. Check every reason for a refusal, and take the units out of the assignment.
2. Decide, by writing a record with the targets in its own Paxos group. Its number is above any that they have.
3. Write each target under that number (``core/state/consumers/reset_steps``), until it is applied or refused
permanently.
   One target in each topic goes first. If a freeze refuses it, the topic stays as it is. Otherwise the others are
   promised, and a promotion that freezes the topic waits for the record to be deleted.
4. Delete the record, and store the request's token, by which a repetition is recognised.

A coordinator that finds such a record continues at step 3, before it serves any request.

Invariant: while the record exists, the consumer group's term has it in ``resets``, and no deletion is decided.
"""

from collections.abc import Coroutine, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Any

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError, write_error
from corgi.base.ids import GROUPS, Ballot, GroupId
from corgi.base.ports import ClientSession
from corgi.base.support.backoff import Backoff
from corgi.broker.consumers.changes import GroupChanges, Items
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.records import Position, StoredReset, decode_record, encode_record
from corgi.broker.consumers.reset_writes import (
    Target,
    append,
    first_targets,
    rounds_of,
    targets_of,
    units_of,
    write_round,
)
from corgi.broker.consumers.terms import Records, Term, Terms
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import Deadline, failure_of, write
from corgi.core.state.commands import guard_group_at
from corgi.core.state.consumers.consumer_groups import ABSENT, encode_group, fence_key, reset_key
from corgi.core.state.consumers.cursors import read_checkpoint
from corgi.core.state.consumers.reset_steps import ResetStep
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.dedup import ID_BYTES, TOKEN_BYTES, ReservedEntry

RETRY_S = (0.05, 2.0)  # the first and the longest pause after a failed write


class GroupResets:
    """Resets the groups that this node coordinates."""

    def __init__(
        self, host: ServiceHost, sleeps: Sleeps, terms: Terms, coordinator: Coordinator, changes: GroupChanges
    ) -> None:
        self._host = host
        self._sleeps = sleeps
        self._terms = terms
        self._coordinator = coordinator
        self._changes = changes
        terms.when_begun.append(self._resume_all)

    async def reset(
        self, client: ClientSession, name: str, wanted: Sequence[Position], timeout_s: float, token: str = ""
    ) -> None:
        """Set a group's checkpoints. Owners lose the units and get them back afterwards.

        Raises "unsettled", "timeout", "outcome-unknown", and the errors of ``GroupChanges.plan_reset``.
        """
        deadline = Deadline(self._host, timeout_s)
        self._terms.check_not_fenced(name)  # after a wait, "not-leader" would not be a refusal
        term = await self._terms.attend_after_resets(name, client)
        if not (token and self._has_completed(term, name, token)):
            await self._start(term, name, self._run(term, name, wanted, token, deadline))

    def begin_term(self, group: PaxosGroup) -> None:
        """Coordinate a Paxos group that has open resets, even if no client asks. ``GroupExpiry`` calls this."""
        if group.id not in self._terms.current:
            for reset in self._open_resets(group):
                with suppress(CorgiError):
                    self._terms.of(reset.group)

    def _open_resets(self, group: PaxosGroup) -> list[StoredReset]:
        records = [decode_record(body) for _, body in group.machine.consumer_groups.open_resets.values()]
        return [record for record in records if isinstance(record, StoredReset)]

    def _has_completed(self, term: Term, name: str, token: str) -> bool:
        return self._host.groups[term.group].machine.dedup_ids.find(_dedup_id(name, token)) is not None

    def _start(self, term: Term, name: str, reset: Coroutine[Any, None, None]) -> Future[None]:
        """Run a reset, which can outlast its request, and make other requests wait until it has ended."""
        ended = term.resets[name] = Future()
        running = self._host.driver.start(reset)
        running.when_done(lambda _: term.resets.pop(name, ended).finish())  # ``finally`` must not resume coroutines
        return running

    async def _run(self, term: Term, name: str, wanted: Sequence[Position], token: str, deadline: Deadline) -> None:
        with self._host.driver.only_while(term.refusal):
            reset = await self._changes.plan_reset(name, wanted, token, deadline.remaining_s)
            if deadline.passed:  # the client has given up, and may have changed the offsets since
                raise CorgiError("timeout", f"the reset of {name!r} did not begin in time")
            with self._coordinator.barring(name, units_of(reset)):
                await self._decide(term, reset)
                await self._complete(term, reset)

    def _resume_all(self, term: Term, _records: Records) -> None:
        for reset in self._open_resets(self._host.groups[term.group]):
            _ = self._start(term, reset.group, self._resume(term, reset))

    async def _resume(self, term: Term, reset: StoredReset) -> None:
        with self._host.driver.only_while(term.refusal), self._coordinator.barring(reset.group, units_of(reset)):
            await self._complete(term, reset)

    async def _decide(self, term: Term, reset: StoredReset) -> None:
        """Take step 2. If the outcome is unknown, end the term, because the next one begins after this write."""
        guards = [guard_group_at(key, ABSENT) for key in (reset_key(reset.group), fence_key(reset.group))]
        failure = await self._write_record(term, reset.group, encode_record(reset), guards)
        if failure is not None:
            if failure.in_doubt:
                self._terms.end(term)
            raise failure

    async def _complete(self, term: Term, reset: StoredReset) -> None:
        """Take steps 3 and 4. Raises a permanent error, as from a topic that was frozen just now, after both."""
        version = self._terms.version(term, reset_key(reset.group))
        firsts = first_targets(reset)
        refusals = await self._write_targets(term, reset.number, firsts.values(), promised=False)
        frozen = {target.key.topic for target, error in refusals.items() if error.code == "topic-frozen"}
        count = len(firsts)

        def others() -> Iterator[Target]:
            nonlocal count
            for target in targets_of(reset):
                if target.key.topic not in frozen and target != firsts[target.key.topic]:
                    count += 1
                    yield target

        refusals |= await self._write_targets(term, reset.number, others(), promised=True)
        await self._close(term, reset, version, is_whole=not refusals)
        if refusals:
            raise write_error(next(iter(refusals.values())), in_doubt=len(refusals) < count)

    async def _write_targets(
        self, term: Term, number: int, targets: Iterable[Target], *, promised: bool
    ) -> dict[Target, CorgiError]:
        """Write each round until no retry can help, and return the errors of the targets that were refused."""
        refusals: dict[Target, CorgiError] = {}
        append_once = partial(self._append_once, term, number, promised=promised)
        for some in rounds_of(targets):
            remaining, backoff = some, Backoff(*RETRY_S, self._host.random.random)
            while True:
                failures = await write_round(self._host, term, remaining, append_once)
                refusals |= {target: failure for target, failure in failures.items() if not failure.retryable}
                if not (remaining := [target for target in failures if target not in refusals]):
                    break
                await self._sleeps.sleep(backoff.next())
        return refusals

    async def _close(self, term: Term, reset: StoredReset, version: int, *, is_whole: bool) -> None:
        """Take step 4. The repetition of a reset that is not whole is a new one."""
        key = reset_key(reset.group)
        entry = ReservedEntry(_dedup_id(reset.group, reset.token), bytes(TOKEN_BYTES), reset.timeout_ms)
        records = [data_record(entry)] if reset.token and is_whole else []
        backoff = Backoff(*RETRY_S, self._host.random.random)
        while self._terms.version(term, key) == version:
            failure = await self._write_record(term, reset.group, None, [guard_group_at(key, version)], records)
            if failure is not None:
                records = records if failure.retryable else []  # the table of IDs is full
                await self._sleeps.sleep(backoff.next())

    async def _write_record(
        self, term: Term, name: str, record: bytes | None, guards: Items, records: Items = ()
    ) -> CorgiError | None:
        batch = encode_group(reset_key(name), record, self._host.wall_ms())
        body = encode_data([(GROUPS, int(term.group), batch)], guards, records)
        written = write(
            self._host, term.group, CommandKind.DATA, body,
            timeout_s=SUBMIT_TIMEOUT_S, frees_space=record is None, fence=Ballot(term.ballot),
        )  # fmt: skip
        return await failure_of(written)

    async def _append_once(self, term: Term, number: int, group: GroupId, batch: bytes, *, promised: bool) -> None:
        key, _ = read_checkpoint(batch)
        await append(self._host, group, batch, [data_record(ResetStep(key, number, term.fence.term, promised))])


def _dedup_id(name: str, token: str) -> bytes:
    return blake2b(repr(("reset", token, name)).encode(), digest_size=ID_BYTES).digest()
