"""The choice of the one gateway that renews a console session. Gateways share nothing but the cluster.

The leader of Paxos group 0 keeps the claims in its memory. They only prevent a second use of a refresh token and grant
nothing, so losing them to a change of leader or a full table costs at most a sign-in.
"""

from collections.abc import Iterator

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ports import ClientSession
from corgi.broker.access.authority import Authority
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.bounds import check_range
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import META, Queries
from corgi.broker.service.service import Service
from corgi.wire.user_messages import ClaimRenewal, ClaimRenewalReply

CLAIMS_MAX = 10_000
HOLD_MS_MAX = 600_000
ID_BYTES_MAX = 32
QUERY_S = 1.0


class ClaimQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    session: bytes
    gateway: bytes
    hold_ms: int


class ClaimTable:
    """The claims that this node has granted. Unlike other queries, its ``kind`` changes it; a repeat is harmless."""

    def __init__(self, host: ServiceHost) -> None:
        self._clock = host.clock
        self._claims: dict[bytes, tuple[bytes, float]] = {}  # by session, oldest first: the gateway, and until when
        self.kind = QueryKind(60, ClaimQuery, bool, self._rows)

    def take(self, query: ClaimQuery) -> bool:
        """Grant a claim, unless another gateway has one that has not ended."""
        now = self._clock.now()
        gateway, until = self._claims.get(query.session, (query.gateway, now))
        if gateway != query.gateway and now < until:
            return False
        self._claims.pop(query.session, None)
        if len(self._claims) >= CLAIMS_MAX:
            del self._claims[next(iter(self._claims))]
        self._claims[query.session] = query.gateway, now + query.hold_ms / 1000
        return True

    def _rows(self, _group: PaxosGroup, query: ClaimQuery) -> Iterator[bool]:
        yield self.take(query)


class RenewalClaims(Service):
    """Handles ClaimRenewal."""

    def __init__(self, authority: Authority, queries: Queries, table: ClaimTable) -> None:
        self._authority = authority
        self._queries = queries
        self._table = table
        self._verifying: set[ClientSession] = set()

    @handles(ClaimRenewal, permission=logged_in, before_login=True)  # the signature of its token authenticates it
    async def _claim(self, client: ClientSession, message: ClaimRenewal) -> ClaimRenewalReply:
        check_range("length of an ID", max(len(message.session), len(message.gateway)), 1, ID_BYTES_MAX)
        check_range("duration of a claim in ms", message.hold_ms, 0, HOLD_MS_MAX)
        if client in self._verifying:  # or one connection could fill the queue that all logins share
            raise CorgiError("overloaded", "the connection's previous token is still being checked")
        self._verifying.add(client)
        try:
            await self._authority.verify(message.token)
        finally:
            self._verifying.discard(client)
        query = ClaimQuery(message.session, message.gateway, message.hold_ms)
        is_granted = await self._queries.query_one(self._table.kind, META, query, QUERY_S, current=False)
        return ClaimRenewalReply(bool(is_granted))
