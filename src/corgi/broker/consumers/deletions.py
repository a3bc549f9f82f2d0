"""The deletion of a consumer group, whose progress is stored in several Paxos groups.

Workers of queues join at the leaders of their partitions, so the coordinator alone cannot keep a group empty:

1. Fence. It writes a fence record in its own Paxos group, and then in each one with progress. Joins and commits
   are retried.
2. Decide. If the group is still empty, it marks its own fence as decided.
3. Delete the filters, the progress and the group's record.
4. Lift its own fence, and then the others. A refusal continues here from step 2.

A coordinator that finds an abandoned fence continues at step 3 if it is decided, and otherwise at step 4. Any other
leader lifts its fence once that of the coordinator is gone.

Invariant: nothing is deleted before the decision, and no settled set after its fence is lifted.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Protocol

from msgspec.structs import replace

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import GROUPS, Ballot, GroupId
from corgi.broker.consumers.changes import GroupChanges
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.queries import CURSORS, SETTLED, SHARES, CursorsOf, GroupProgress
from corgi.broker.consumers.records import StoredDeletion, decode_record, encode_record
from corgi.broker.consumers.terms import Term, Terms
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.waits import barrier, failure_of, write
from corgi.core.state.commands import guard_group_at
from corgi.core.state.consumers.consumer_groups import ABSENT, encode_group, fence_key
from corgi.core.state.consumers.coordinators import kept_in
from corgi.core.state.outcomes import Outcome

Fences = dict[GroupId, int]  # the version of the fence record in each Paxos group
Condition = Callable[[], Awaitable[None]]  # raises CorgiError to refuse a deletion


class Filters(Protocol):
    """The filters of consumer groups (``broker/topics/filters``)."""

    def topics_of(self, group: str) -> list[str]: ...

    async def remove_all(self, group: str, timeout_ms: int) -> None: ...


class GroupDeletions:
    """Deletes the groups that this node coordinates."""

    def __init__(
        self,
        host: ServiceHost,
        queries: Queries,
        terms: Terms,
        coordinator: Coordinator,
        changes: GroupChanges,
        filters: Filters,
    ) -> None:
        self._host = host
        self._queries = queries
        self._terms = terms
        self._coordinator = coordinator
        self._changes = changes
        self._filters = filters
        self._attended: set[tuple[GroupId, str]] = set()  # the fences on which a coroutine is working

    async def delete(
        self, name: str, timeout_s: float, condition: Condition | None = None, *, drops_pending: bool = False
    ) -> None:
        """Delete a group that has no members, along with its cursors, settled sets and filters.

        ``condition`` is checked just before the decision.
        With ``drops_pending``, the offsets in open transactions of Kafka producers are deleted too.
        Raises the errors of ``Coordinator.group`` and ``GroupChanges.check_deletable``, and "outcome-unknown".
        """
        places = await self._coordinator.query_progress(None, name)
        if occupied := [number for number, rows in places.sets.rows.items() if any(one.workers for one in rows)]:
            places.sets.rows.update((await self._progress(name, occupied, timeout_s)).sets.rows)  # they may have left
        self._terms.check_not_fenced(name)
        self._changes.check_deletable(name, places, drops_pending=drops_pending)
        term = self._terms.begun(name)
        if not self._filters.topics_of(name):
            self._coordinator.group(name, places)
        deletion = StoredDeletion(name, self._paxos_groups(term, name, places))
        with self._attending(term.group, name):
            fences: Fences = {}
            deciding = self._decide(term, deletion, fences, timeout_s, condition, drops_pending=drops_pending)
            failure = await failure_of(deciding)
            if failure is not None:
                await failure_of(self._lift_all(term, name, fences, timeout_s))
                raise failure
            with _past_refusal(name):
                await self._complete(term, deletion, timeout_s)

    def resume_abandoned(self, group: PaxosGroup) -> None:
        """Complete or undo the deletions that were interrupted. ``GroupExpiry`` calls this with each patrol."""
        for version, body in list(group.machine.consumer_groups.deletion_fences.values()):
            if isinstance(deletion := decode_record(body), StoredDeletion):
                self._host.driver.spawn(self._resume(group.id, deletion, version))

    def _paxos_groups(self, term: Term, name: str, places: GroupProgress) -> tuple[GroupId, ...]:
        """Return the Paxos groups to fence. A filter can create a settled set in any partition of its topic."""
        numbers = {term.group}
        numbers.update([number for number, _ in places.settled()])
        numbers.update([number for number, _, _ in places.cursors()])
        for topic in filter(None, map(self._host.meta.topics.get, self._filters.topics_of(name))):
            numbers.update(map(topic.group_of, range(topic.partitions)))
        return tuple(sorted(numbers))

    async def _decide(
        self,
        term: Term,
        deletion: StoredDeletion,
        fences: Fences,
        timeout_s: float,
        condition: Condition | None,
        *,
        drops_pending: bool,
    ) -> None:
        """Take steps 1 and 2, and note each fence in ``fences``."""
        name, key = deletion.group, fence_key(deletion.group)
        record = encode_record(deletion)

        async def fence(number: GroupId) -> None:
            body = encode_data([(GROUPS, int(number), encode_group(key, record, self._host.wall_ms()))])
            written = write(self._host, number, CommandKind.DATA, body, timeout_s=timeout_s, fence=Unfenced.REQUEST)
            fences[number] = (await written).appends[0].base_offset

        fences[term.group] = (await self._terms.write(term, key, record, ABSENT, timeout_s)).appends[0].base_offset
        others = [number for number in deletion.paxos_groups if number != term.group]
        await all_done([self._host.driver.start(fence(number)) for number in others])
        places = await self._progress(name, deletion.paxos_groups, timeout_s)
        self._changes.check_deletable(name, places, drops_pending=drops_pending)
        if condition is not None:
            await condition()
        decision = encode_record(replace(deletion, is_decided=True))
        await self._terms.write(term, key, decision, fences[term.group], timeout_s)

    async def _complete(self, term: Term, deletion: StoredDeletion, timeout_s: float) -> None:
        """Take steps 3 and 4. A permanent error, as from a topic that was frozen just now, also lifts the fences."""
        name = deletion.group
        fences = await self._read_fences(name, deletion.paxos_groups, timeout_s)
        failure = await failure_of(self._erase(term, name, fences, timeout_s))
        if failure is None or not failure.retryable:
            await self._lift_all(term, name, fences, timeout_s)
        if failure is not None:
            raise failure

    async def _erase(self, term: Term, name: str, fences: Fences, timeout_s: float) -> None:
        # A deposed coordinator may have read the fences of a later deletion, which is not decided.
        await barrier(self._host, term.group, timeout_s=timeout_s, fence=Ballot(term.ballot))
        if term.group in fences:
            with self._host.driver.only_while(term.refusal):
                await self._filters.remove_all(name, round(timeout_s * 1000))
                await self._changes.erase(name, await self._progress(name, fences, timeout_s), fences, timeout_s)

    async def _resume(self, number: GroupId, deletion: StoredDeletion, version: int) -> None:
        """Continue from a fence that may be abandoned. After an error, the next patrol tries again."""
        name = deletion.group
        home = kept_in(name, self._host.options.groups)
        with self._attending(number, name):
            if deletion.is_decided:
                await self._complete(self._terms.begun(name), deletion, SUBMIT_TIMEOUT_S)
            elif number == home or not await self._read_fences(name, [home], SUBMIT_TIMEOUT_S):
                await self._lift(number, name, version, SUBMIT_TIMEOUT_S)

    async def _lift_all(self, term: Term, name: str, fences: Mapping[GroupId, int], timeout_s: float) -> None:
        """The coordinator's fence is first. Its version ensures that a decision which has timed out cannot follow."""
        if term.group in fences:
            await self._lift(term.group, name, fences[term.group], timeout_s)
            others = [self._lift(number, name, fences[number], timeout_s) for number in fences if number != term.group]
            await failure_of(all_done(others))  # their leaders lift those that remain

    def _lift(self, number: GroupId, name: str, version: int, timeout_s: float) -> Future[Outcome]:
        batch = encode_group(fence_key(name), None, self._host.wall_ms())
        body = encode_data([(GROUPS, int(number), batch)], [guard_group_at(fence_key(name), version)])
        return write(
            self._host, number, CommandKind.DATA, body, timeout_s=timeout_s, frees_space=True, fence=Unfenced.GUARDED
        )

    async def _read_fences(self, name: str, numbers: Collection[GroupId], timeout_s: float) -> Fences:
        records = await self._queries.query(None, SHARES, {number: [fence_key(name)] for number in numbers}, timeout_s)
        records.check()
        return {number: record.version for number, rows in records.rows.items() for record in rows}

    async def _progress(self, name: str, numbers: Collection[GroupId], timeout_s: float) -> GroupProgress:
        """Return the group's progress in these Paxos groups. The read is linearizable."""
        all_cursors = CursorsOf(name, elsewhere=True)
        cursors = await self._queries.query(None, CURSORS, dict.fromkeys(numbers, all_cursors), timeout_s)
        cursors.check()
        sets = await self._queries.query(None, SETTLED, dict.fromkeys(numbers, name), timeout_s)
        sets.check()
        return GroupProgress(cursors, sets)

    @contextmanager
    def _attending(self, number: GroupId, name: str) -> Iterator[None]:
        if (number, name) in self._attended:
            raise CorgiError("unsettled", f"the consumer group {name!r} is being deleted")
        self._attended.add((number, name))
        try:
            yield
        finally:
            self._attended.remove((number, name))


@contextmanager
def _past_refusal(name: str) -> Iterator[None]:
    """Replace errors by those with an unknown outcome, because a refusal promises that nothing was deleted."""
    try:
        yield
    except CorgiError as error:
        text = f"the consumer group {name!r} may be partly deleted: {error.message}"
        raise CorgiError("timeout" if error.retryable else "outcome-unknown", text) from error
