"""The focus on transactions in topics with queues.

Producers give each order to two queues at once: in atomic blocks, or step by step, and then they commit, abort or
abandon it. Others publish to the same keys without a transaction. Exactly-once workers, which are killed at random,
turn each order into a receipt in a third queue. Cleanup may delete settled messages, and a mirror copies everything to
a standby, which is promoted at the end.

A job runs only after its commit was requested (``uncommitted-job``), in both queues or neither (``torn-jobs``), with
one receipt (``receipt-count``). Old and new consumer groups count only committed jobs, also in the standby
(``miscounted-jobs``).
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import partial
from itertools import count
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.base.records import encode_batch
from corgi.client.corgi import Corgi
from corgi.client.messages import Message
from corgi.client.publish.transactions import Identity, Part, TwoPhases
from corgi.client.transport.requests import route_of
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.own_standby import STANDBY, client_of, promote, run_mirror
from corgi.lab.sim.clients.retrying import attempt, is_transient, until_done
from corgi.lab.sim.focus.scenario import Scenario

TOPICS = ORDERS, MAIL, RECEIPTS = "orders", "mail", "receipts"
GROUP = "app"
LATE_GROUP = "late"  # it never consumes
PARTITIONS = 2
KEYS = 5
ORDERS_MAX = 25  # of each producer
LIFE_S = 0.8  # of a transaction that is sent step by step
SESSION = "1500ms"
_ENDED = ("transaction-aborted", "transaction-ended", "transaction-fenced")


class QueueTransactions(Scenario):
    """Checks that the committed jobs, and no others, are run and counted, and that each order has one receipt."""

    faults_s = 4.0
    settle_s = 90.0
    required = ("queue_transactions_committed",)
    checks = ("uncommitted-job", "torn-jobs", "receipt-count", "miscounted-jobs")

    @override
    def start(self) -> None:
        self._numbers = count()
        self._offered: set[bytes] = set()  # the orders whose commit was requested
        self._confirmed: set[bytes] = set()
        self._handled: defaultdict[str, set[tuple[bytes, int, int]]] = defaultdict(set)  # value, partition, offset
        self._cleans = self.chance.random() < 0.5
        self.spawn("operator", self._operate)

    async def _operate(self, machine: Machine) -> None:
        mq = client_of(machine)
        cleanup: dict[str, Any] = {"cleanup": "settled", "cleanup_groups": [GROUP], "min_compaction_lag_ms": 0}
        for topic in TOPICS:
            settings = cleanup if self._cleans and topic != MAIL else {}
            create = partial(mq.topics.create, topic, partitions=PARTITIONS, queues=True, exist_ok=True, **settings)
            await until_done(create)
        mirror = self.spawn("mirror", partial(run_mirror, TOPICS))
        readers = [self.spawn(topic, partial(self._read, topic)) for topic in (MAIL, RECEIPTS)]
        producers = [self.spawn(f"producer {number}", self._produce) for number in range(3)]
        workers = [self.spawn(f"worker {number}", self._work) for number in range(2)]
        while any(producer.alive for producer in producers):
            await asyncio.sleep(self.chance.random() * 0.6)
            workers.pop(0).kill(silently=self.chance.random() < 0.3)
            workers.append(self.spawn(f"worker {len(self.machines)}", self._work))
        while not await until_done(partial(_is_drained, mq)):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.5)
        for process in (*workers, *readers):
            process.ask_to_stop()
        self._check_outcomes()
        await self._check_counts(mq, "")
        await promote(TOPICS, machine)
        mirror.kill(silently=False)
        await self._check_counts(mq, STANDBY)
        self.context.history.other_operations += len(self._confirmed)

    # -- producers -----------------------------------------------------------------------------------------------------

    async def _produce(self, machine: Machine) -> None:
        mq = client_of(machine)
        identity = Identity(machine.name)
        for number in range(ORDERS_MAX):
            if number and self._confirmed and not self.context.producing:
                return
            order = b"%d" % next(self._numbers)
            key = b"%d" % self.chance.randrange(KEYS)
            try:
                if self.chance.random() < 0.4:
                    await self._in_a_block(mq, order, key)
                else:
                    await self._step_by_step(machine, identity, order, key)
                if self.chance.random() < 0.3:
                    await attempt(mq.publish(MAIL, b"", key=key))
            except CorgiError as error:
                if not (is_transient(error) or error.code in _ENDED):
                    raise
                identity.id = -1
            await asyncio.sleep(self.chance.random() * 0.15)

    async def _in_a_block(self, mq: Corgi, order: bytes, key: bytes) -> None:
        self._offered.add(order)
        async with mq.atomic(timeout="3s") as tx:
            tx.publish(ORDERS, order, key=key)
            tx.publish(MAIL, order, key=key + b"-mail")
        self._confirm(order)

    async def _step_by_step(self, machine: Machine, identity: Identity, order: bytes, key: bytes) -> None:
        steps = TwoPhases(machine.shell)
        parts = []
        for topic in (ORDERS, MAIL):
            route = await route_of(machine.shell, topic)
            partition = route.keyed[key]
            batch = encode_batch([(key, order, (), int(machine.shell.wall() * 1000))])
            parts.append(Part(route.topic, partition, route.groups[partition], 1, batch))
        identity.maybe_fenced = None  # no other producer uses the name
        await steps.begin(identity, places=[part.place for part in parts])
        await steps.store(identity, parts, (), life_s=LIFE_S, timeout_s=2.0)
        await asyncio.sleep(self.chance.random() * 0.2)
        outcome = self.chance.choice(("commit", "commit", "abort", "abort", "abandon"))
        if outcome == "commit":
            self._offered.add(order)
            await steps.commit(identity, timeout_s=2.0)
            self._confirm(order)
            return
        self.cluster.count("queue_transactions_aborted")
        if outcome == "abandon":
            await asyncio.sleep(LIFE_S)
        await steps.fence(identity)

    def _confirm(self, order: bytes) -> None:
        self._confirmed.add(order)
        self.cluster.count("queue_transactions_committed")

    # -- consumers -----------------------------------------------------------------------------------------------------

    async def _work(self, machine: Machine) -> None:
        async def write_receipt(order: Message[bytes]) -> Message[bytes]:
            self._note(order)
            await asyncio.sleep(self.chance.random() * 0.05)
            return Message(topic=RECEIPTS, key=order.value, value=order.value)

        await self._run(machine, write_receipt, ORDERS, semantics="exactly_once")

    async def _read(self, topic: str, machine: Machine) -> None:
        async def note(job: Message[bytes]) -> None:
            self._note(job)

        await self._run(machine, note, topic)

    async def _run(self, machine: Machine, handler: Any, topic: str, **options: Any) -> None:
        options |= {"group": GROUP, "attempts": 1_000, "backoff": "50ms", "session_timeout": SESSION}
        run = partial(client_of(machine).run, machine.checked(handler), topic, stop=machine.stop, **options)
        await until_done(run)

    def _note(self, job: Message[bytes]) -> None:
        value = job.value or b""
        self._handled[job.topic].add((value, job.partition, job.offset))
        if value and self.tally.fails("uncommitted-job", value not in self._offered):
            self.context.violate("uncommitted-job", f"order {value!r} runs in {job.topic}, but was not committed")

    # -- checks --------------------------------------------------------------------------------------------------------

    def _check_outcomes(self) -> None:
        stored: Mapping[str, Counter[bytes]] = {
            topic: Counter([value for value, _, _ in self._handled[topic] if value]) for topic in TOPICS
        }
        for order in sorted(self._confirmed | stored[ORDERS].keys() | stored[MAIL].keys()):
            copies = stored[ORDERS][order], stored[MAIL][order]
            if self.tally.fails("torn-jobs", copies != (1, 1)):
                self.context.violate("torn-jobs", f"order {order!r} ran as {copies} jobs of {ORDERS} and {MAIL}")
            elif self.tally.fails("receipt-count", stored[RECEIPTS][order] != 1):
                self.context.violate("receipt-count", f"order {order!r} has {stored[RECEIPTS][order]} receipts")

    async def _check_counts(self, mq: Corgi, side: str) -> None:
        """Nothing waits for the workers, and a new consumer group would get exactly the jobs that they had."""
        expected = {(topic, GROUP): 0 for topic in TOPICS}
        for topic in (MAIL,) if self._cleans else TOPICS:
            expected[topic, LATE_GROUP] = len(self._handled[topic])
        for (topic, group), jobs in expected.items():
            ready = (await until_done(partial(mq.queues.stats, side + topic, group=group))).ready
            if self.tally.fails("miscounted-jobs", ready != jobs):
                self.context.violate("miscounted-jobs", f"{side + topic} has {ready} jobs for {group}, not {jobs}")


async def _is_drained(mq: Corgi) -> bool:
    """Look at the stages in the order in which an order passes them. An open transaction may still add to the next."""
    for topic in TOPICS:
        if await mq.transactions():
            return False
        stats = await mq.queues.stats(topic, group=GROUP)
        if stats.unsettled:
            return False
    return True
