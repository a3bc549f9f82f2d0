"""A write that fails is either refused and never stored, or in doubt with one of three codes (ADR 81)."""

import asyncio
import inspect
from collections.abc import Callable
from typing import NamedTuple

import pytest
from write_calls import FORMS, NOT_WRITES, TIMEOUT_S, WRITES, a_group, offsets

import corgi
from corgi.base.errors import IN_DOUBT_CODES, CorgiError
from corgi.broker.paxos_groups import proposals
from corgi.wire.writes import is_write

pytestmark = pytest.mark.virtual_cluster(nodes=3, groups=2)

SETTLE_S = 4  # after an outage, for elections and for the clients' retries
SENT_S = 0.3  # for a request to take effect
CONCURRENT = [name for name, write in WRITES.items() if write.observe is not None]
ALONE = [name for name, write in WRITES.items() if write.observe is None]


class Network:
    """The connections of one client."""

    def __init__(self, mq):
        self._shell = shell = mq._shell
        self._dial, self._deliver = shell._dial, shell.downlink.send
        self._is_down = False
        shell._dial = self._dial_unless_down

    async def _dial_unless_down(self, address):
        if self._is_down:
            await asyncio.sleep(0.05)
            self._shell._dial_failed(address, CorgiError("unreachable", "Network is unreachable"))
        else:
            await self._dial(address)

    def cut(self):
        self._is_down = True
        for link in list(self._shell.core.routing.links.values()):
            link.abandon()

    def cut_before_write(self):
        ask = self._shell.core.ask

        def cutting(message, done, **options):
            if is_write(message, options.get("payload", ())) and self._shell.core.ask is cutting:
                self._shell.core.ask = ask
                self.cut()
            ask(message, done, **options)

        self._shell.core.ask = cutting

    def at_first_write(self, *, sent=lambda: None, answered=lambda: None):
        links = list(self._shell.core.routing.links.values())

        def intercept(link):
            def request(message, payload, done):
                if not is_write(message, payload):
                    return type(link).request(link, message, payload, done)
                for one in links:
                    del one.request

                def on_answer(*answer):
                    done(*answer)
                    asyncio.get_running_loop().call_soon(answered)

                sent()
                return link.request(message, payload, on_answer)

            link.request = request

        for link in links:
            intercept(link)

    def lose_replies(self, then):
        self._shell.downlink.send = lambda *_: None
        asyncio.get_running_loop().call_later(SENT_S, then)

    def heal(self):
        self._is_down = False
        self._shell.downlink.send = self._deliver

    def reconnect(self):
        self.cut()
        self.heal()


class Outage(NamedTuple):
    """``in_doubt`` is what every error must say, or None if either is right."""

    of_client: Callable = lambda *_: None
    of_cluster: Callable = lambda *_: None
    in_doubt: bool | None = None
    has_effect: bool = False
    knows_topic: bool = True


def overload(_cluster, patch):
    patch.setattr(proposals, "PENDING_BYTES_MAX", 0)


def overload_soon(cluster, patch):
    asyncio.get_running_loop().call_later(SENT_S, overload, cluster, patch)


def leave_minority(cluster, _patch):
    cluster.cut_off(2)
    cluster.cut_off(3)


def depose_leader(cluster, _patch):
    """Node 1 proposes the writes, and learns of its successor before it learns their outcome."""
    for other in (2, 3):
        cluster._connections.unreachable.add(other)
        cluster._connections.cut(other)
        cluster.nodes.network.block(other, 1)
        cluster.world.after(0.05, cluster.nodes.network.block, 1, other)
    cluster.world.after(1.2, cluster.nodes.network.unblock_all)


def cut_before_sending(network, write):
    network.cut() if write.is_batched else network.cut_before_write()


OUTAGES = {
    "none": Outage(has_effect=True),
    "never connected": Outage(lambda network, _: network.cut(), in_doubt=False, knows_topic=False),
    "cut before sending": Outage(cut_before_sending, in_doubt=False),
    "cut after sending": Outage(
        lambda network, _: network.at_first_write(sent=lambda: network.lose_replies(network.cut)), in_doubt=True
    ),
    "cut between writes": Outage(lambda network, _: network.at_first_write(answered=network.cut)),
    "lost reply": Outage(
        lambda network, _: network.at_first_write(sent=lambda: network.lose_replies(network.reconnect)), in_doubt=True
    ),
    "minority": Outage(of_cluster=leave_minority),
    "overloaded": Outage(of_cluster=overload, in_doubt=False),
    "overloaded after a lost reply": Outage(
        lambda network, _: network.at_first_write(sent=lambda: network.lose_replies(network.reconnect)),
        overload_soon,
        in_doubt=True,
    ),
    "leader change": Outage(of_cluster=depose_leader),
}


class Trial:
    """One write, with a client of its own."""

    def __init__(self, cluster, observer, row, outage):
        self.row, self._write, self._outage = row, WRITES[row], OUTAGES[outage]
        self._is_excused = outage in self._write.excuses or not self._write.is_possible
        self._name = f"w{list(WRITES).index(row):03}"
        self._cluster, self._observer = cluster, observer
        self.error = None

    async def prepare(self):
        write, name = self._write, self._name
        timeouts = dict.fromkeys(("publish_timeout", "request_timeout"), TIMEOUT_S)
        self._mq = mq = await corgi.connect(self._cluster.servers, **timeouts)
        if write.topic is not None:
            await self._observer.topics.create(name, partitions=2, **write.topic)
            await asyncio.sleep(0.1)
            if self._outage.knows_topic:
                await mq.topic_known(name)
        self._given = write.scene and await write.scene(mq, name)
        await asyncio.sleep(0.5)
        self._before = await self._observe()
        self.network = Network(mq)

    async def call(self):
        self._outage.of_client(self.network, self._write)
        try:
            await self._write.call(self._mq, self._name, self._given)
        except CorgiError as error:
            self.error = error

    async def fault(self):
        """Return what is wrong with the outcome, or None."""
        error, outage = self.error, self._outage
        has_effect = await self._observe() != self._before
        if error is not None and error.in_doubt and error.code not in IN_DOUBT_CODES:
            return f"in doubt, but with {error}"
        if error is not None and not error.in_doubt and has_effect:
            return f"stored after {error}"
        if self._is_excused:
            return None
        if error is None:
            return None if has_effect else "succeeded without an effect"
        if outage.has_effect or outage.in_doubt not in (None, error.in_doubt):
            return f"in_doubt is {error.in_doubt} for {error}"
        return None

    async def _observe(self):
        if self._write.observe is None:
            return max(self._cluster.nodes.process_of(node).node.meta.topics.end for node in (1, 2, 3))
        return await self._write.observe(self._observer, self._name)


async def in_this_thread(function, *arguments):
    """Stand in for the thread that hashes a password, because threads have no virtual time."""
    return function(*arguments)


async def check(cluster, rows, outage):
    observer = await corgi.connect(cluster.servers)
    trials = [Trial(cluster, observer, row, outage) for row in rows]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "to_thread", in_this_thread)
        await asyncio.gather(*[trial.prepare() for trial in trials])
        OUTAGES[outage].of_cluster(cluster, patch)
        await asyncio.gather(*[trial.call() for trial in trials])
        await asyncio.sleep(SENT_S)
    cluster.heal()
    for trial in trials:
        trial.network.heal()
    await asyncio.sleep(SETTLE_S)
    faults = await asyncio.gather(*[trial.fault() for trial in trials])
    lines = [f"{trial.row}: {fault}" for trial, fault in zip(trials, faults, strict=True) if fault]
    assert not lines, "\n".join(lines)


@pytest.mark.long
@pytest.mark.parametrize("outage", OUTAGES)
async def test_refused_write_is_never_stored(virtual_cluster, outage):
    await check(virtual_cluster, CONCURRENT, outage)


@pytest.mark.long
@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("row", ALONE)
async def test_refused_change_of_the_cluster_is_never_made(virtual_cluster, row, outage):
    await asyncio.sleep(2)  # a new cluster writes to its metadata by itself
    await check(virtual_cluster, [row], outage)


def public_calls(mq):
    """Return the public coroutines of the SDK's classes, and all methods of those that return something to await."""
    exported = [getattr(corgi, name) for name in corgi.__all__]
    parts = [type(getattr(mq, name)) for name in dir(mq) if not name.startswith("_")]
    for kind in filter(inspect.isclass, [*exported, *parts]):
        if kind.__module__.startswith("corgi.client") and "blocking" not in kind.__module__:
            for method, function in inspect.getmembers(kind, inspect.isfunction):
                is_call = inspect.iscoroutinefunction(function) or kind in (corgi.Corgi, corgi.Topic, corgi.Received)
                if is_call and not method.startswith("_"):
                    yield f"{kind.__name__}.{method}"


@pytest.mark.virtual_cluster
async def test_every_public_call_is_in_the_table_or_is_not_a_write(virtual_cluster):
    listed = {row.partition(":")[0] for row in WRITES} | set(" ".join([NOT_WRITES, *FORMS.values()]).split())
    calls = set(public_calls(await corgi.connect(virtual_cluster.servers)))
    assert sorted(calls ^ listed) == [], "add it to WRITES or NOT_WRITES in write_calls.py"


@pytest.mark.parametrize(("refusing", "in_doubt"), [({0}, False), ({1}, True)])  # 0 is the home, which decides
async def test_reset_is_refused_only_if_no_partition_moves(virtual_cluster, monkeypatch, refusing, in_doubt):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=2)
    await a_group(mq, "t")
    before = await offsets(mq, "t")
    nodes = [virtual_cluster.nodes.process_of(number).node for number in (1, 2, 3)]
    full = [node.groups[group].proposals for node in nodes for group in refusing]
    with monkeypatch.context() as patch:
        patch.setattr(proposals.Proposals, "full", property(lambda self: self in full))
        with pytest.raises(CorgiError) as caught:
            await mq.groups.reset("t", "t", "latest", timeout=2)
    await asyncio.sleep(5)
    is_changed = await offsets(mq, "t") != before
    assert caught.value.in_doubt == is_changed == in_doubt
    assert (caught.value.code in IN_DOUBT_CODES) == is_changed
