"""Linearizable reads from a local replica, by means of a barrier (``replication/reads``).

Once the barrier has passed, the local state contains everything that was acknowledged anywhere before the request
arrived. The barriers of a client are cancelled when it disconnects. Memory groups without topics are skipped, because
they are empty and may be stalled.
"""

from collections.abc import Callable, Collection
from typing import override

from corgi.base.errors import NOT_LEADER, CorgiError, error_from_number
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.outcomes import Outcome

META_GROUP = GroupId(0)  # after a barrier in this group, `__meta` is current on any node
BARRIERS_PER_CLIENT = 1024  # requests of one connection that wait for a barrier

Confirmed = Callable[[dict[GroupId, int]], None]  # receives the error number of each group that failed


def memory_in_use(host: ServiceHost) -> list[GroupId]:
    """Return the memory groups if this node knows of a topic in them, otherwise nothing."""
    memory = host.options.memory
    return list(memory) if memory and host.meta.topics.any_in(memory[0]) else []


class Barrier:
    """One request and the groups that it waits for."""

    __slots__ = ("_barriers", "_client", "_done", "_errors", "_waiting")

    def __init__(self, barriers: Barriers, client: ClientSession, waiting: int, done: Confirmed) -> None:
        self._barriers = barriers
        self._client = client
        self._waiting = waiting
        self._done: Confirmed | None = done
        self._errors: dict[GroupId, int] = {}

    def cancel(self) -> None:
        """Stop waiting; ``done`` is not called."""
        self._done = None
        self._barriers.forget(self._client, self)

    def answered(self, group: GroupId, outcome: Outcome) -> None:
        if outcome.error:
            self._errors[group] = outcome.error
        elif group != META_GROUP and not self._barriers.holds(group):
            self._errors[group] = NOT_LEADER  # the group is hosted elsewhere, so there is no local state to read
        self._waiting -= 1
        if not self._waiting and self._done is not None:
            self._barriers.forget(self._client, self)
            self._done(self._errors)


class Barriers(Service):
    """All requests that wait for barriers, by client."""

    __slots__ = ("_by_client", "_host")

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._by_client: dict[ClientSession, dict[Barrier, None]] = {}

    def confirm(
        self, client: ClientSession, groups: Collection[GroupId], timeout_s: float, done: Confirmed
    ) -> Barrier | None:
        """Call ``done`` when this node is current in ``groups``. With no groups, call it at once and return None.

        Raises CorgiError "overloaded" if the client has too many such requests pending.
        """
        if not groups:
            done({})
            return None
        waiting = self._by_client.setdefault(client, {})
        if len(waiting) >= BARRIERS_PER_CLIENT:
            raise CorgiError(
                "overloaded", f"a connection may have at most {BARRIERS_PER_CLIENT} pending requests for end offsets"
            )
        barrier = Barrier(self, client, len(groups), done)
        waiting[barrier] = None
        for group in groups:
            self._submit(barrier, group, timeout_s)
        return barrier

    async def passed(self, client: ClientSession, groups: Collection[GroupId], timeout_s: float) -> dict[GroupId, int]:
        """Like ``confirm``, for a coroutine, which is stopped if the client disconnects. Return the groups' errors."""
        errors: Future[dict[GroupId, int]] = Future()
        with self._host.driver.while_connected(client):
            self.confirm(client, groups, timeout_s, errors.resolve)
            return await errors

    async def current(self, client: ClientSession, group: GroupId, timeout_s: float) -> None:
        """Like ``passed``, for one Paxos group. Raises its error."""
        errors = await self.passed(client, (group,), timeout_s)
        if errors:
            raise error_from_number(errors[group])

    @override
    def client_closed(self, client: ClientSession) -> None:
        for barrier in list(self._by_client.get(client, ())):
            barrier.cancel()

    def forget(self, client: ClientSession, barrier: Barrier) -> None:
        waiting = self._by_client.get(client)
        if waiting is not None:
            waiting.pop(barrier, None)
            if not waiting:
                del self._by_client[client]

    def holds(self, group: GroupId) -> bool:
        return self._host.groups[group].is_serving

    def _submit(self, barrier: Barrier, group: GroupId, timeout_s: float) -> None:
        def applied(outcome: Outcome) -> None:
            barrier.answered(group, outcome)

        self._host.barrier(group, applied, timeout_s=timeout_s)
