"""Transactions that the cluster aborts soon after their process has died, because they hold later jobs back.

Such a transaction has a lease, which its process renews until the timeout.
A process that is alive can lose it too: its event loop is blocked, or its link is congested. The transaction
is then repeated once without a lease.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from corgi.base.errors import CorgiError
from corgi.client.publish.transactions import Identity, Part, PartitionKey, Stored, TwoPhases
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell

LEASE_S = 5.0
RENEW_S = 1.0
Store = Callable[[Sequence[Part]], Awaitable[list[Stored]]]


class RenewedTransaction:
    """One transaction of a pooled producer. ``timeout_s`` limits its life and each of its steps."""

    def __init__(self, shell: Shell, identity: Identity, timeout_s: float) -> None:
        self._loop = shell.loop
        self._two_phases = TwoPhases(shell)
        self._identity = identity
        self._timeout_s = timeout_s
        self._began_at = 0.0
        self._has_lease = True

    async def run[R](self, places: Sequence[PartitionKey], write: Callable[[Store], Awaitable[R]]) -> R:
        """Commit what ``write`` stores in ``places``, and return its result. It is called again after a lost lease.

        If this raises, the transaction may be open or committed until the producer is fenced.
        """
        await self._two_phases.begin(self._identity, places=places)
        self._began_at = self._loop.time()
        renewing = start_task(self._keep_renewing(), loop=self._loop)
        try:
            return await self._commit(write)
        except CorgiError as error:
            if error.code != "transaction-aborted" or not LEASE_S <= self._age_s() < self._timeout_s:
                raise
        finally:
            renewing.cancel()
        self._has_lease = False
        await self._two_phases.fence(self._identity)
        await self._two_phases.begin(self._identity, places=places)
        return await self._commit(write)

    async def _commit[R](self, write: Callable[[Store], Awaitable[R]]) -> R:
        result = await write(self._store)
        await self._two_phases.commit(self._identity, timeout_s=self._timeout_s)
        return result

    async def _store(self, parts: Sequence[Part]) -> list[Stored]:
        timeout_s = self._timeout_s
        lease_s = self._age_s() + LEASE_S if self._has_lease else 0.0
        return await self._two_phases.store(
            self._identity, parts, (), life_s=timeout_s, timeout_s=timeout_s, lease_s=lease_s
        )

    async def _keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            lease_s = self._age_s() + LEASE_S
            with suppress(CorgiError):  # the transaction's next step reports whether it has ended
                await self._two_phases.renew(self._identity, life_s=self._timeout_s, lease_s=lease_s, timeout_s=LEASE_S)

    def _age_s(self) -> float:
        """Return the time since the transaction began here, which is at least its age in the cluster."""
        return self._loop.time() - self._began_at
