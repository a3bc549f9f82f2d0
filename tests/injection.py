"""Helpers for tests that inject exceptions into the nodes of a virtual cluster."""

import corgi
from corgi.client.admin.health import check_health
from corgi.lab.sim.injected import InjectedError
from waiting import eventually


class Session:
    """A client that records its replies, and the error that ends its connection."""

    def __init__(self):
        self.closed = False
        self.error = None
        self.replies = []

    def reply(self, correlation, response, payload=()):
        self.replies.append(response)

    def buffered(self):
        return 0

    def fail(self, error):
        self.closed = True
        self.error = error


def raise_injected(*_arguments, **_named):
    raise InjectedError


async def connect(cluster):
    return await corgi.connect(cluster.servers)


def node_of(cluster, number):
    return cluster.nodes.process_of(number).node


def nodes_of(cluster):
    return [node_of(cluster, number) for number in cluster.nodes.up()]


async def leader_of(cluster, group):
    return await eventually(lambda: next((n for n in nodes_of(cluster) if n.groups[group].replica.leading), None))


async def topic_in(mq, cluster, group, **settings):
    """Create topics of one partition until one is in this Paxos group, and return its name."""
    meta = (await leader_of(cluster, 0)).meta
    while True:
        name = f"topic-{len(meta.topics.by_name)}"
        await mq.topics.create(name, partitions=1, **settings)
        if meta.topics.by_name[name].group_of(0) == group:
            return name


def set_aside(node):
    return [(entry.scope, entry.subject) for entry in node.status().set_aside]


async def findings(mq):
    """Return the codes that `corgi status` reports."""
    return {finding["code"] for finding in (await check_health(mq))["findings"]}
