"""A share consumer that fetches nothing. Simulated nodes have no Kafka port, so it calls their service."""

from contextlib import asynccontextmanager
from itertools import cycle

from corgi.broker.consumers.share_groups import ShareHeartbeat
from corgi.broker.service.tasks import NoClient
from waiting import eventually

JOIN, LEAVE = 0, -1


@asynccontextmanager
async def share_member(site, group, topic):
    await _send(site.nodes, group, ShareHeartbeat("share", JOIN, (topic,), "client", "host"))
    yield
    await _send(site.nodes, group, ShareHeartbeat("share", LEAVE, None, "client", "host"))


async def _send(nodes, group, heartbeat):
    for process in cycle(map(nodes.process_of, nodes.up())):
        answers = []
        process.call(_start, process.node, group, heartbeat, answers.append)
        await eventually(answers.copy)
        error = answers[0].error
        if error is None:
            return
        if not error.retryable:
            raise error


def _start(node, group, heartbeat, done):
    node.driver.start(node.services.share_groups.heartbeat(NoClient(), group, heartbeat)).when_done(done)
