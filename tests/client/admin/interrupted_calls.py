"""Running a call on a virtual cluster, and interrupting it after each of its writes."""

import asyncio
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest
from several_writes import CALLS, code_of

import corgi
from corgi.base.cluster.command import CommandKind
from corgi.broker.replication.submitter import Submitter
from corgi.core.state.delays.schedules import Phase
from virtual_cluster import VirtualCluster

RECOVERY_S = 2.5
each_call = pytest.mark.parametrize("name", CALLS)


class Scene:
    """A cluster in which the writes of a call can be held back."""

    def __init__(self):
        self.cluster = self.mq = None
        self.allowed = None  # the number of writes that may still pass
        self.held = []

    def submit(self, original, submitter, group, kind, *arguments, **options):
        write = partial(original, submitter, group, kind, *arguments, **options)
        if self.allowed is None or kind in (CommandKind.BARRIER, CommandKind.COORDINATOR):
            write()
        elif self.allowed:
            self.allowed -= 1
            write()
        else:
            self.held.append(write)

    async def connect(self):
        return await corgi.connect(self.cluster.servers)

    async def interrupt(self, call, writes):
        """Start a call, and return its task once it has made so many writes. Those of other calls pass afterwards."""
        self.allowed = writes
        task = asyncio.create_task(code_of(call(self.mq)))
        await asyncio.sleep(0.5)
        self.allowed = None
        return task

    async def on_node(self, function):
        """Return the result of a coroutine function that takes the node, as a Kafka request does."""
        process, started = self.cluster.nodes.process_of(1), []
        process.call(lambda: started.append(process.node.driver.start(function(process.node))))
        await asyncio.sleep(0.2)
        return started[0].result()

    def release(self):
        for write in self.held:
            self.cluster.nodes.process_of(1).call(write)

    async def crash(self, task):
        """Kill the client and the node, and restart the node."""
        task.cancel()
        self.mq._shell.kill()
        self.cluster.nodes.kill(1)
        self.cluster.nodes.start(1)
        await asyncio.sleep(RECOVERY_S)
        self.mq = await self.connect()

    def check_nothing_is_left(self):
        for group in self.cluster.nodes.process_of(1).node.groups:
            assert not group.machine.consumer_groups.deletion_fences
            assert not group.machine.consumer_groups.open_resets
            assert all(one.phase is Phase.ACTIVE for one in group.machine.schedules.by_key.values())


@contextmanager
def prepared(prepare):
    scene, original = Scene(), Submitter.submit
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Submitter, "submit", lambda *arguments, **options: scene.submit(original, *arguments, **options))
        with VirtualCluster(groups=2).running() as scene.cluster:
            scene.mq = scene.cluster.run(scene.connect())
            scene.cluster.run(prepare(scene.mq))
            yield scene
            scene.check_nothing_is_left()


def after_each_write(prepare, call, check):
    """Run ``check(scene, task)`` in a new cluster for each number of writes that the call can have made."""
    for writes in count():
        with prepared(prepare) as scene:
            task = scene.cluster.run(scene.interrupt(call, writes))
            is_last = task.done()
            scene.cluster.run(check(scene, task))
        if is_last:
            assert writes
            return
