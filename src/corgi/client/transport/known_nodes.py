"""The nodes that this process has last seen behind each set of configured addresses.

A running client follows its cluster by itself. This table does the same for the clients that Corgi opens later on a
program's behalf, when the configured nodes may have been replaced. A forked child inherits the table, and
``corgi worker`` passes it to each new process. ``connect`` does not use it, since its caller chooses the addresses.

Invariants:

- The configured addresses come first, as in a restarted process. An operator may point them at a promoted standby
  while the old cluster still runs.
- A remembered address is only ever used together with the cluster's id, so another cluster cannot take it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from msgspec import Struct

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.client.core.links import Address
from corgi.client.core.routing import Routing

HEAD_START_S = 2.0  # for configured addresses that are probably gone
OF_STRANGERS = ("wrong-cluster", "tls-failed", "tls-required", "malformed-frame")  # errors from a reused address


class KnownNodes(Struct, frozen=True):
    """A cluster and its nodes.

    Attributes:
        was_listed: Whether a configured address has ever been a node's own, as opposed to a proxy's or an alias.
    """

    configured: frozenset[Address]
    cluster: str
    addresses: dict[NodeId, Address]
    was_listed: bool

    @property
    def has_moved(self) -> bool:
        """Whether the cluster has given up the configured addresses, so that they are probably gone."""
        return self.was_listed and self.configured.isdisjoint(self.addresses.values())


_table: dict[frozenset[Address], KnownNodes] = {}  # any thread may replace an entry


def lookup(configured: Iterable[Address]) -> KnownNodes | None:
    return _table.get(frozenset(configured))


def record(configured: Iterable[Address], routing: Routing) -> None:
    """Remember the nodes of a client that was opened for these addresses."""
    key = frozenset(configured)
    before = _table.get(key)
    was_listed = before is not None and before.cluster == routing.cluster and before.was_listed
    is_listed = not key.isdisjoint(routing.addresses.values())
    _table[key] = KnownNodes(key, routing.cluster, routing.addresses, was_listed or is_listed)


def export() -> list[KnownNodes]:
    return list(_table.copy().values())


def restore(entries: Iterable[KnownNodes]) -> None:
    """Adopt what another process has exported."""
    _table.update({entry.configured: entry for entry in entries})


async def follow[T](
    configured: Iterable[Address], attempt: Callable[[KnownNodes | None], Awaitable[T]], *, hurries: bool = False
) -> T:
    """Reach the cluster at the configured addresses or, if they are unreachable, the remembered one.

    ``attempt`` tries the configured addresses. If it is given known nodes, it tries those too, and accepts only their
    cluster. The first attempt ends after ``HEAD_START_S`` if the cluster has moved, or with ``hurries``.
    """
    known = lookup(configured)
    if known is None or known.configured.issuperset(known.addresses.values()):
        return await attempt(None)
    failure = None
    try:
        async with asyncio.timeout(HEAD_START_S if hurries or known.has_moved else None):
            return await attempt(None)
    except TimeoutError:
        pass
    except CorgiError as error:
        is_reused = known.has_moved and error.code in OF_STRANGERS
        if error.code != "unreachable" and not is_reused:
            raise
        failure = error
    try:
        return await attempt(known)
    except CorgiError as error:
        if error.code not in OF_STRANGERS:
            raise
    if failure is not None:
        raise failure
    return await attempt(None)  # the configured addresses were only slow
