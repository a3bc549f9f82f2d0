"""The service that routes requests, applied records and timers to the transaction components."""

from collections.abc import Callable, Collection, Container, Sequence
from operator import attrgetter
from typing import override

from corgi.base.errors import OK
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession
from corgi.base.wake import Wake
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.new_producers import NewProducers
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.transactions import rules
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.epochs import Epochs
from corgi.broker.transactions.fencing import Fencing
from corgi.broker.transactions.held_jobs import held_jobs, oldest_names
from corgi.broker.transactions.prepared import Prepared
from corgi.broker.transactions.queries import UNFINISHED, Unfinished
from corgi.broker.transactions.staged import StagedTransactions
from corgi.broker.transactions.transactions import Transactions
from corgi.wire import transaction_messages as t
from corgi.wire.messages import HeldJobs

LISTED_MAX = 10_000


class TransactionRequests(Service):
    """The decisions, transactions and prepared messages of one node."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        queries: Queries,
        producers: NewProducers,
        names: ProducerNameLog,
        disk_full: Callable[[], Container[GroupId]],
    ) -> None:
        self._host = host
        self._queries = queries
        self.decisions = Decisions(host, queries)
        fencing = Fencing(host, queries, self.decisions)
        self.transactions = Transactions(host, router, self.decisions, fencing, producers, names, disk_full)
        self.epochs = Epochs(host, self.transactions, self.decisions, producers, names)
        self.staged = StagedTransactions(host, router, queries, self.decisions, self.transactions)
        self.prepared = Prepared(host, router, queries, disk_full)

    def has_pending(self, group: GroupId) -> bool:
        """Return whether a Paxos group stores an unfinished transaction or a prepared message."""
        return bool(self.decisions.live[group]) or self.prepared.has_waiting(group)

    def held_jobs(self) -> tuple[HeldJobs, ...]:
        return held_jobs(self._host)

    def oldest_names(self) -> dict[int, str]:
        return oldest_names(self._host, self.decisions)

    @override
    def handler_parts(self) -> Sequence[object]:
        return self.transactions, self.staged, self.prepared

    @override
    def applied(self, group: PaxosGroup) -> None:
        if group.machine.transactions.running:
            self.decisions.opened(group.id)
            self.wake()
        records = group.machine.transaction_records
        if records.changed:
            self.decisions.applied(group)
            self.prepared.applied(group)
            records.changed.clear()
            self.wake()

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        if any(name not in self._host.meta.topics.by_name for name in names):
            self.prepared.topics_deleted()
            self.wake()

    @override
    def client_closed(self, client: ClientSession) -> None:
        self.prepared.client_closed(client)

    @override
    def discard(self) -> None:
        """Have all records read again, and forget the operations in progress. Each of their writes is guarded."""
        self.decisions.discard()
        for group in self._host.groups:
            records = group.machine.transaction_records
            records.changed.update(dict.fromkeys(records.by_key))

    @override
    def attach(self, wake: Wake) -> None:
        self.wake = self.decisions.wake = wake

    @override
    def advance(self, now: float) -> None:
        self.decisions.advance(now)
        self.prepared.advance(now)

    @override
    def next_deadline(self) -> float | None:
        decisions, prepared = self.decisions.next_deadline(), self.prepared.next_deadline()
        if decisions is None or prepared is None:
            return prepared if decisions is None else decisions
        return min(decisions, prepared)

    @handles(t.ListTransactions, permission=logged_in, reply_filter=rules.visible_transactions)
    async def _list(self, client: ClientSession, message: t.ListTransactions) -> t.ListTransactionsReply:
        """List open transactions and prepared messages."""
        results = await self._queries.query_all(client, UNFINISHED, None, timeout_s(message.timeout_ms))
        results.check()
        unfinished: list[Unfinished] = []
        for _, rows in sorted(results.rows.items()):
            unfinished += sorted(rows, key=attrgetter("name"))
        infos = (*self.transactions.infos(unfinished), *self.prepared.infos(unfinished))
        return t.ListTransactionsReply(OK, "", infos[:LISTED_MAX])
