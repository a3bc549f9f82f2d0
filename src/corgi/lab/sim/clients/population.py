"""The consumer groups and transactional clients of a run, with their topics and their shutdown.

They draw from their own random streams, so they do not change the other clients' choices. After the producers stop,
every group consumes all acknowledged messages and every transaction ends. The members then leave, and the committed
offsets are read a last time.
"""

from collections.abc import Callable
from functools import partial
from typing import override

from corgi.lab.history.model import Partition
from corgi.lab.sim.clients.client import Client
from corgi.lab.sim.clients.consumers import INPUT, RESULTS, SEMANTICS, SimGroup, draw
from corgi.lab.sim.clients.context import RunContext, Topic
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.transactions import TOPIC as TRANSACTED
from corgi.lab.sim.clients.transactions import TRANSFORMED, TransactionalClient, transform_checkpoints
from corgi.lab.sim.clients.transactions import draw as draw_transactions
from corgi.wire.group_messages import CursorInfo, Cursors, CursorsReply
from corgi.wire.messages import WireMessage
from corgi.wire.transaction_messages import ListTransactions, ListTransactionsReply

GROUPS_SHARE = 0.25  # of the seeds have consumer groups
TRANSACTIONS_SHARE = 0.2
POLL_S = 0.3
ASK_MS = 1_500


class Inspector(Client):
    """Queries committed offsets and open transactions, retrying until it gets a response."""

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context, name)
        self._todo: list[tuple[WireMessage, Callable[[WireMessage], None]]] = []
        self._asked = False

    def inquire(self, message: WireMessage, callback: Callable[[WireMessage], None]) -> None:
        self._todo.append((message, callback))
        self._next()

    @override
    def connected(self) -> None:
        self._next()

    @override
    def lost(self) -> None:
        self._asked = False

    def _next(self) -> None:
        if self._todo and not self._asked and self.session is not None:
            message, callback = self._todo[0]
            self._asked = self.ask(message, b"", lambda reply, _: self._answered(callback, reply))

    def _answered(self, callback: Callable[[WireMessage], None], reply: WireMessage | None) -> None:
        self._asked = False
        if isinstance(reply, CursorsReply | ListTransactionsReply) and not reply.error:
            self._todo.pop(0)
            callback(reply)
            self._next()
        elif reply is not None:
            self.world.after(POLL_S, self._next)


class Population:
    """All consumer groups and transactional clients of a run. Many runs have none."""

    def __init__(self, context: RunContext, *, groups: bool | None = None, transactions: bool | None = None) -> None:
        """``groups`` and ``transactions`` enable each kind. With None the seed decides."""
        chance = context.world.stream("groups")
        some = chance.random() < GROUPS_SHARE
        transacts = chance.random() < TRANSACTIONS_SHARE
        some = some if groups is None else groups
        transacts = transacts if transactions is None else transactions
        self.context = context
        self.world = context.world
        self.groups: list[SimGroup] = []
        self.transactional: list[TransactionalClient] = []
        self.inspector = Inspector(context, "inspector")
        self.topics: list[Topic] = []  # created at the start
        self._phase = "working"
        self._waiting = 0  # pending queries
        self._undone: list[str] = []
        self._transformed: tuple[CursorInfo, ...] = ()
        if some:
            work = self._topic(INPUT, chance.choice((1, 2, 3, 4)), keyed=True)
            beside = INPUT if chance.random() < 0.7 else ""  # otherwise results need a two-phase commit
            self._topic(RESULTS, work.partitions, beside=beside, sparse=True)
            for number, semantics in enumerate(chance.sample(SEMANTICS, chance.choice((1, 1, 2)))):
                self.groups.append(SimGroup(context, draw(chance, number, semantics)))
        if transacts:
            self._topic(TRANSACTED, chance.choice((2, 3, 4)), sparse=True)
            plans = draw_transactions(chance, chance.choice((1, 2, 2, 3)), transforms=some and chance.random() < 0.7)
            self.transactional = [TransactionalClient(context, plan) for plan in plans]

    def _topic(
        self, name: str, partitions: int, *, beside: str = "", keyed: bool = False, sparse: bool = False
    ) -> Topic:
        """Add a topic. ``sparse`` means that transaction markers take up some of its offsets."""
        topic = self.context.topics[name] = Topic(name, partitions, colocate_with=beside, keyed=keyed)
        self.topics.append(topic)
        if sparse:
            self.context.history.sparse |= {Partition(name, number) for number in range(partitions)}
        return topic

    def start(self, until: float) -> None:
        if self.groups or self.transactional:
            self.inspector.start()
        for group in self.groups:
            group.start(until)
        for one in self.transactional:
            one.start(until)

    def heal(self) -> None:
        for group in self.groups:
            group.heal()
        for one in self.transactional:
            one.heal()

    # ---- the end of the run

    def idle(self) -> bool:
        """Advance through the final phases, and return whether they are over. Polled after producing has stopped."""
        if not self.groups and not self.transactional:
            return True
        if self._phase == "working":
            self._phase = "draining"
            self._poll()
        elif self._phase == "draining" and not self._waiting and not self._undone:
            self._phase = "leaving"
            for group in self.groups:
                group.close()
        elif self._phase == "leaving" and not any(group.running() for group in self.groups):
            self._phase = "reading"
            self._ask_cursors()
            if any(one.plan.transforms for one in self.transactional):
                self._inquire(Cursors(TRANSFORMED, None, ASK_MS), self._told_transformed)
        elif self._phase == "reading" and not self._waiting:
            self._phase = "over"
        return self._phase == "over"

    def unfinished(self) -> list[str]:
        if self.idle():
            return []
        waits = [machine.name for group in self.groups for machine in group.running()]
        return [f"groups are {self._phase}: {self._undone[:10]}, running {waits}, {self._waiting} queries pending"]

    def record_results(self) -> None:
        """Add the groups' checkpoints and the transactions to the history, at the end of the run."""
        for group in self.groups:
            group.record_results()
        for one in self.transactional:
            self.context.history.transactions.extend(transaction.entry() for transaction in one.transactions)
        self.context.history.checkpoints.extend(
            transform_checkpoints(self.context, self._transformed) if self._transformed else ()
        )

    def wind_up(self) -> None:
        machines: list[Machine] = [machine for group in self.groups for machine in group.every]
        machines += [machine for one in self.transactional for machine in one.machines]
        for machine in machines:
            machine.wind_up()

    def _poll(self) -> None:
        if self._phase != "draining":
            return
        self._undone = [one.name for one in self.transactional if not one.idle()]
        self._ask_cursors()
        self._inquire(ListTransactions(ASK_MS), self._listed)
        self.world.after(POLL_S, self._poll_again)

    def _poll_again(self) -> None:
        if self._waiting:
            self.world.after(POLL_S, self._poll_again)
        elif self._undone:
            self._poll()

    def _ask_cursors(self) -> None:
        for group in self.groups:
            self._inquire(Cursors(group.plan.group, None, ASK_MS), partial(self._placed, group))

    def _inquire(self, message: WireMessage, callback: Callable[[WireMessage], None]) -> None:
        self._waiting += 1

        def answered(reply: WireMessage) -> None:
            self._waiting -= 1
            callback(reply)

        self.inspector.inquire(message, answered)

    def _placed(self, group: SimGroup, reply: WireMessage) -> None:
        assert isinstance(reply, CursorsReply)
        group.cursors = reply.cursors
        left = group.left()
        if left:
            self._undone.append(f"{group.plan.group} has not done {', '.join(left[:5])} ({len(left)})")

    def _told_transformed(self, reply: WireMessage) -> None:
        assert isinstance(reply, CursorsReply)
        self._transformed = reply.cursors

    def _listed(self, reply: WireMessage) -> None:
        assert isinstance(reply, ListTransactionsReply)
        self._undone += [f"{one.name} is {one.state}" for one in reply.transactions if one.state != "prepared"]
