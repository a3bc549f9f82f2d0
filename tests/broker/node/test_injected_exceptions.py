"""An exception in every hook, request and command in turn. They are read from the registries, to cover new ones."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import msgspec
import pytest

import corgi
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.broker.node.requests import Hook
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.scopes import BACKOFF_MIN_S, RECOVERED_S
from corgi.client.admin.health import check_health
from corgi.core.state.machine import Machine
from corgi.lab.sim.injected import InjectedError
from injection import Session, connect, findings, leader_of, node_of, raise_injected, set_aside, topic_in
from waiting import eventually

pytestmark = pytest.mark.long

GROUP = GroupId(1)
NAMES = (f"name-{number}" for number in count())


async def publish_and_read(mq):
    value = next(NAMES).encode()
    async with mq.subscribe("plain") as messages:
        await messages.ready()
        await mq.publish("plain", value)
        assert (await anext(messages)).value == value


async def create_topic(mq):
    name = next(NAMES)
    await mq.topics.create(name, partitions=1)
    await mq.topics.delete(name)


async def work_on_queue(mq):
    key = next(NAMES)
    await mq.publish("jobs", b"job", key=key)
    async with mq.queue("jobs", key, group="workers") as queue:
        (await anext(queue)).ack()


async def consume_in_group(mq):
    async with mq.subscribe("plain", group=next(NAMES), start="earliest") as messages:
        (await anext(messages)).ack()


async def receive_delayed(mq):
    async with mq.subscribe("delayed") as messages:
        await messages.ready()
        await mq.publish("delayed", b"later", delay=0.01)
        await anext(messages)


# What users do, and the packages and services that each needs.
USES = {
    publish_and_read: ("DeliveryService",),
    create_topic: ("Administration",),
    work_on_queue: ("DeliveryService", "queues", "key_index"),
    consume_in_group: ("DeliveryService", "consumers"),
    receive_delayed: ("DeliveryService", "delays"),
}


@pytest.fixture
def mq(virtual_cluster):
    async def prepare():
        mq = await corgi.connect(virtual_cluster.servers)
        await mq.topics.create("plain", partitions=1)
        await mq.topics.create("jobs", partitions=1, queues=True)
        await mq.topics.create("delayed", partitions=1, delays=True)
        await mq.publish("plain", b"first")
        return mq

    return virtual_cluster.run(prepare())


@contextmanager
def broken(*hooks: Hook) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for hook in hooks:
            patch.setattr(hook, "call", raise_injected)
        yield


def hooks_by_service(node):
    hooks = [(name, hook) for name, hooks in node.requests.hooks.items() for hook in hooks]
    hooks += [(name, hook) for name, by_rank in node.requests.agenda.hooks.items() for hook in by_rank.values()]
    hooks += [("periodic", hook) for hook in node.maintenance.periodic]
    hooks.append(("flush", node.maintenance.step))
    by_service = {}
    for name, hook in hooks:
        by_service.setdefault(hook.call.__self__, []).append((name, hook))
    return by_service


def trigger(node, name):
    """Cause the node to call the hooks of this name."""
    requests = node.requests
    match name:
        case "applied" | "values_applied":
            node.groups[GROUP].machine.eventful = True
            requests.applied(node.groups[GROUP])
        case "leader_changed":
            requests.leader_changed(node.groups[GROUP])
        case "topics_changed" | "stopping":
            requests._notify(name, *([["plain"]] if name == "topics_changed" else []))
        case "client_closed" | "client_drained":
            getattr(node, name)(Session())
        case "sums" | "gauges":
            node.status()
        case "periodic":
            node.maintenance._check_at = 0.0
            node.advance()
        case _:
            node.requests.agenda.patrol_at = 0.0
            node.requests.agenda.ready.update(node.requests.agenda.hooks["next_deadline"])
            node.services.compaction.has_steps = True
            getattr(node, name)()


def recover(node):
    """End all backoffs at once, and forget the failures."""
    node.scopes.advance(node.clock.now() + 2 * RECOVERED_S)
    node.flush()
    assert set_aside(node) == []


async def test_every_hook_fails_alone(mq, virtual_cluster):
    node = node_of(virtual_cluster, 1)
    for service, hooks in hooks_by_service(node).items():
        for name, hook in hooks:
            with broken(hook):
                trigger(node, name)
            suffix = " metrics" if name in ("sums", "gauges") else ""
            assert set_aside(node) == [("service", f"service {type(service).__name__}{suffix}")], name
            recover(node)
    for use in USES:
        await use(mq)
    assert await findings(mq) == {"internal-errors"}


async def test_other_services_work_while_one_fails(mq, virtual_cluster):
    node = node_of(virtual_cluster, 1)
    for service, hooks in hooks_by_service(node).items():
        names = {type(service).__name__, *type(service).__module__.split(".")}
        with broken(*[hook for _, hook in hooks]):
            trigger(node, hooks[0][0])
            for use, needed in USES.items():
                if names.isdisjoint(needed):
                    await asyncio.wait_for(use(mq), BACKOFF_MIN_S * 20)
            assert {subject.split()[1] for _, subject in set_aside(node)} == {type(service).__name__}
        recover(node)
    for use in USES:
        await use(mq)


async def test_every_request_fails_alone(mq, virtual_cluster):
    node = node_of(virtual_cluster, 1)
    for kind, handler in node.requests.handlers.items():
        session = Session()
        message = kind(*[None for field in msgspec.structs.fields(kind) if field.required])
        with broken(handler):
            node.client_request(session, 1, message, memoryview(b""))
        assert session.replies == []
        assert f"request {kind.__name__} failed: InjectedError" in session.error.message
        assert set_aside(node) == [("request", f"request {kind.__name__}")]
        await publish_and_read(mq)
        recover(node)
    for use in USES:
        await use(mq)
    assert node.scopes.totals["request"] == len(node.requests.handlers)


@pytest.mark.virtual_cluster(nodes=3, groups=2)
async def test_every_command_stops_only_its_group(virtual_cluster):
    mq = await connect(virtual_cluster)
    stopped, other = await topic_in(mq, virtual_cluster, GROUP), await topic_in(mq, virtual_cluster, 0)
    for kind in CommandKind:
        node = await leader_of(virtual_cluster, GROUP)
        group = node.groups[GROUP]

        def command(value, at, end, header, kind=kind, machine=group.machine):
            if header[1] == kind and at == end:
                raise InjectedError
            return Machine._command(machine, value, at, end, header)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(group.machine, "_command", command, raising=False)
            node.submit(GROUP, kind, b"", lambda _: None, timeout_s=5, fence=Unfenced.REQUEST)
            await eventually(lambda group=group: group.stopped_at)
            assert set_aside(node) == [("group", f"Paxos group {GROUP} at slot {group.stopped_at}")]
            await mq.publish(other, kind.name.encode())
            await mq.publish(stopped, kind.name.encode())
            assert not group.replica.leading
            await eventually(lambda group=group: group.is_serving)
        node.scopes.failures.clear()  # so that the backoff does not grow
    for topic in (stopped, other):
        assert [message.value.decode() async for message in mq.replay(topic)] == [kind.name for kind in CommandKind]
    await eventually(virtual_cluster.nodes.replicas_equal)
    assert (await check_health(mq))["healthy"]
