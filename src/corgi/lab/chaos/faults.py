"""The kinds of faults, each of which is injected, held and undone.

A fault affects one node or its links, for a time drawn from the seed. Only one disk is lost at a time, and only while
all other nodes vote, because no protocol survives the loss of a majority.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from corgi.base.errors import CorgiError
from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.client.corgi import connect
from corgi.core.log.record import LogIdentity
from corgi.lab.chaos import disks
from corgi.lab.chaos.cluster import ChaosCluster
from corgi.lab.chaos.logs import has_event
from corgi.lab.chaos.network import CLIENTS, PacketNetwork

type Part = Literal["process", "links", "disk", "replicas", "lasting"]
RESETS = 5
SPOOLING_S = 1.5
DRAIN_S = 30.0  # the longest wait for a drain before it is cancelled
SHARES = (0.0, 0.01, 0.05, 0.2)  # probabilities that a packet is lost, duplicated or reordered
PAUSE_MAX_S = 2.0  # for a single fault that leaves a majority: far above a failover, but below the fault's duration
FULL_S = 20.0  # for a node to fill its remaining segments
CLOCK_ERRORS_MS = (700, 3_000, 20_000)  # with either sign
LARGE_CLOCK_ERRORS_MS = (90_000, 3_600_000, 365 * 86_400_000)


@dataclass(frozen=True, slots=True)
class Victim:
    """The target of a fault: a node of the cluster, the duration, and a random source."""

    cluster: ChaosCluster
    node: int
    hold_s: float
    chance: random.Random
    healthy: Callable[[], Awaitable[object]]  # returns when all nodes vote and follow
    kill_worker: Callable[[random.Random], Awaitable[str]]  # kills a group member and starts a replacement
    skews_s: list[float] = field(default_factory=list)  # how far the fault may move the date, if that is limited
    violations: list[str] = field(default_factory=list)  # found by checks of the fault itself

    @property
    def others(self) -> list[int]:
        return [node.node for node in self.cluster.nodes if node.node != self.node]

    @property
    def wal(self) -> Path:
        return self.cluster.node(self.node).folder / "wal"

    @property
    def identity(self) -> LogIdentity:
        return disks.identity_of(self.cluster.cluster_id, self.node)

    async def wait(self) -> None:
        await asyncio.sleep(self.hold_s)

    async def kill(self) -> None:
        await asyncio.to_thread(self.cluster.kill, self.node)

    async def start(self) -> str:
        """Restart the node. If it cannot repair its log, wipe its disk and let it rejoin."""
        nodes = [self.cluster.node(self.node)]
        try:
            await asyncio.to_thread(self.cluster.start_nodes, nodes)
        except CorgiError as error:
            if error.code != "log-damaged":
                raise
            nodes[0].process = None
            self.cluster.wipe(self.node)
            await asyncio.to_thread(self.cluster.start_nodes, nodes)
            return "; the node refused to start (log-damaged), was wiped and rejoined"
        return ""


type Act = Callable[[Victim], Awaitable[str]]


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault. ``act`` injects, holds and undoes it, and returns a description."""

    name: str
    part: Part
    act: Act
    summary: str
    aims_at_leader: float = 0.7  # probability of targeting the node that leads the most Paxos groups
    leaves_majority: bool = True  # in a cluster of three or more nodes, if it is the only fault
    needs_packets: bool = False  # needs a network that can lose, duplicate and reorder packets
    hold_s: float = 0.0  # its duration, unless that is drawn from the seed


async def kill(victim: Victim) -> str:
    await victim.kill()
    await victim.wait()
    return await victim.start()


async def kill_all(victim: Victim) -> str:
    cluster = victim.cluster
    for node in cluster.nodes:
        await asyncio.to_thread(cluster.kill, node.node)
    await asyncio.sleep(victim.hold_s / 4)
    await asyncio.to_thread(cluster.start_nodes, cluster.nodes)
    return "every node at once"


async def pause(victim: Victim) -> str:
    victim.cluster.pause(victim.node)
    await victim.wait()
    victim.cluster.resume(victim.node)
    return ""


async def restart(victim: Victim) -> str:
    await asyncio.to_thread(victim.cluster.terminate, victim.node)
    await asyncio.sleep(victim.hold_s / 4)
    return await victim.start()


async def isolate(victim: Victim) -> str:
    victim.cluster.network.isolate(victim.node)
    return await _hold_and_heal(victim)


async def scatter(victim: Victim) -> str:
    """Isolate all nodes from each other, for long enough that clients start using the spools."""
    for node in victim.cluster.nodes:
        victim.cluster.network.isolate(node.node)
    await asyncio.sleep(SPOOLING_S)
    return await _hold_and_heal(victim)


async def one_way(victim: Victim) -> str:
    deaf = victim.chance.random() < 0.5
    network = victim.cluster.network
    for other in victim.others:
        source, target = (other, victim.node) if deaf else (victim.node, other)
        network.hold(source, target)
    return await _hold_and_heal(victim) + ("; incoming traffic blocked" if deaf else "; outgoing traffic blocked")


async def chain(victim: Victim) -> str:
    """Arrange the nodes in a line in which each reaches only its neighbours."""
    nodes = [node.node for node in victim.cluster.nodes]
    middle = nodes.index(victim.node)
    line = nodes[middle + 1 :] + nodes[: middle + 1]
    network = victim.cluster.network
    for at, one in enumerate(line):
        for other in line[at + 2 :]:
            network.cut(one, other)
    return await _hold_and_heal(victim) + f"; {' - '.join(map(str, line))}"


async def bridge(victim: Victim) -> str:
    """Split the cluster into two halves that are connected through one node only."""
    others = victim.others
    victim.chance.shuffle(others)
    half = len(others) // 2
    for one in others[:half]:
        for other in others[half:]:
            victim.cluster.network.cut(one, other)
    return await _hold_and_heal(victim) + f"; {others[:half]} - {victim.node} - {others[half:]}"


async def refuse(victim: Victim) -> str:
    for other in victim.others:
        victim.cluster.network.refuse(victim.node, other)
    return await _hold_and_heal(victim)


async def reset(victim: Victim) -> str:
    for _ in range(RESETS):
        for other in victim.others:
            victim.cluster.network.reset(victim.node, other)
        await asyncio.sleep(victim.hold_s / RESETS * 2 * victim.chance.random())
    return f"{RESETS} times"


async def slow_links(victim: Victim) -> str:
    delays = {}
    for other in victim.others:
        for source, target in ((victim.node, other), (other, victim.node)):
            delay_s = victim.chance.choice((0.0, 0.02, 0.1, 0.4))
            victim.cluster.network.slow(source, target, delay_s)
            delays[f"{source}→{target}"] = round(delay_s * 1000)
    return await _hold_and_heal(victim) + f"; ms: {delays}"


async def lossy_links(victim: Victim) -> str:
    network = victim.cluster.network
    assert isinstance(network, PacketNetwork)
    detail = {}
    for other in victim.others:
        for source, target in ((victim.node, other), (other, victim.node)):
            loss, twice, astray = (victim.chance.choice(SHARES) for _ in range(3))
            network.lose(source, target, loss=loss, twice=twice, astray=astray)
            detail[f"{source}→{target}"] = f"{loss:.0%} lost, {twice:.0%} duplicated, {astray:.0%} reordered"
    return await _hold_and_heal(victim) + "; " + ", ".join(f"{way}: {how}" for way, how in detail.items())


async def hide(victim: Victim) -> str:
    """Make the node unreachable for clients but not for other nodes."""
    if victim.chance.random() < 0.5:
        victim.cluster.network.refuse(CLIENTS, victim.node)
    else:
        victim.cluster.network.cut(CLIENTS, victim.node)
    return await _hold_and_heal(victim)


async def torn_tail(victim: Victim) -> str:
    await victim.kill()
    detail = disks.tear(victim.wal, victim.identity, victim.chance)
    return detail + await victim.start()


async def lost_tail(victim: Victim) -> str:
    await victim.kill()
    detail = disks.lose_tail(victim.wal, victim.identity, victim.chance)
    return detail + await victim.start()


async def bit_flip(victim: Victim) -> str:
    await victim.kill()
    detail = disks.flip(victim.wal, victim.identity, victim.chance, sealed=victim.chance.random() < 0.5)
    return detail + await victim.start()


async def truncate(victim: Victim) -> str:
    await victim.kill()
    detail = disks.cut_segment(victim.wal, victim.chance, delete=False)
    return detail + await victim.start()


async def delete(victim: Victim) -> str:
    await victim.kill()
    detail = disks.cut_segment(victim.wal, victim.chance, delete=True)
    return detail + await victim.start()


async def wipe(victim: Victim) -> str:
    await victim.kill()
    victim.cluster.wipe(victim.node)
    await asyncio.sleep(victim.hold_s / 4)
    return await victim.start()


async def old_disk(victim: Victim) -> str:
    """Restore an older copy of the disk. No other node restarts in between, or it would forget the newer state."""
    folder = victim.cluster.node(victim.node).folder
    copy = folder.with_name(f"{folder.name}.old")
    await victim.kill()
    await asyncio.to_thread(disks.copy_folder, folder, copy)
    detail = await victim.start()
    await victim.healthy()
    await victim.wait()
    await victim.kill()
    victim.cluster.rescue_spool(victim.node)
    await asyncio.to_thread(disks.restore, folder, copy)
    return detail + await victim.start() + f"a copy {victim.hold_s:.1f} s old"


async def slow_disk(victim: Victim) -> str:
    slow_s = victim.chance.choice((0.02, 0.1, 0.4))
    victim.cluster.set_faults(victim.node, slow_s=slow_s)
    await victim.wait()
    victim.cluster.set_faults(victim.node)
    return f"each write took {slow_s * 1000:.0f} ms more"


async def full_disk(victim: Victim) -> str:
    """Wait until the node has filled its last segment, then keep the disk full for a while."""
    victim.cluster.set_faults(victim.node, full=True)
    deadline = time.monotonic() + FULL_S
    noticed = False
    while time.monotonic() < deadline and not noticed:
        await asyncio.sleep(0.1)
        noticed = has_event(victim.cluster.node(victim.node).log, "disk-full", since=deadline - FULL_S)
    await victim.wait()
    victim.cluster.set_faults(victim.node)
    return "" if noticed else "the node never ran out of space"


async def kill_worker(victim: Victim) -> str:
    return await victim.kill_worker(victim.chance)


async def clock_jump(victim: Victim) -> str:
    """Set the clock within or far beyond the tolerated skew. Setting it back is a second jump.

    With fewer than three nodes no majority outvotes it, and the cluster would wait minutes to confirm a large jump.
    """
    outvoted = len(victim.cluster.nodes) > 2
    offset_ms = victim.chance.choice(CLOCK_ERRORS_MS + LARGE_CLOCK_ERRORS_MS * outvoted) * victim.chance.choice((-1, 1))
    if outvoted:
        victim.skews_s.append(abs(offset_ms) / 1000 if abs(offset_ms) <= CLOCK_SKEW_MS_MAX else 0.0)
    victim.cluster.set_faults(victim.node, clock_ms=offset_ms)
    await victim.wait()
    victim.cluster.set_faults(victim.node)
    return f"by {offset_ms / 1000:+,.1f} s"


async def move(victim: Victim) -> str:
    """Drain a node, cancel the drain, and kill a node while the replicas move back.

    Other faults expect every node to hold all data, which is true before and after. In between the Paxos groups have
    one replica less, so the victim is chosen to leave a majority.
    """
    cluster = victim.cluster
    async with connect(cluster.direct) as mq:
        await mq.nodes.drain(victim.node, force=True)
        with contextlib.suppress(CorgiError):  # cancelling an unfinished drain is just as good a fault
            await asyncio.to_thread(cluster.await_moves, DRAIN_S)
        await victim.wait()
        await mq.nodes.drain(victim.node, cancel=True)
    await asyncio.sleep(victim.chance.random())
    killed = replace(victim, node=victim.chance.choice(victim.others) if len(cluster.nodes) > 3 else victim.node)
    await killed.kill()
    return f"node {killed.node} was killed while the replicas moved back" + await killed.start()


KINDS: dict[str, Kind] = {
    kind.name: kind
    for kind in (
        Kind("kill", "process", kill, "kill -9, and a restart after a delay"),
        Kind("pause", "process", pause, "SIGSTOP, and SIGCONT some time later"),
        Kind("restart", "process", restart, "SIGTERM and a restart"),
        Kind("clock-jump", "process", clock_jump, "a node's clock is set, and set back some time later"),
        Kind("kill-worker", "process", kill_worker, "kill -9 of a consumer group's member and of a worker of queues"),
        Kind("kill-all", "process", kill_all, "kill -9 of every node at once", leaves_majority=False),
        Kind("isolate", "links", isolate, "a node is partitioned from all others"),
        Kind("scatter", "links", scatter, "all nodes are partitioned from each other", leaves_majority=False),
        Kind("one-way", "links", one_way, "a node's incoming or outgoing traffic is blocked"),
        Kind("chain", "links", chain, "nodes form a chain, and each reaches only its neighbours"),
        Kind("bridge", "links", bridge, "two halves, joined by one node only"),
        Kind("refuse", "links", refuse, "connections to a node are broken and refused"),
        Kind("reset", "links", reset, "a node's connections are reset repeatedly"),
        Kind("slow-links", "links", slow_links, "a node's traffic is delayed by up to 400 ms"),
        Kind(
            "lossy-links", "links", lossy_links, "packets of a node are lost, repeated, reordered", needs_packets=True
        ),
        Kind("hide", "links", hide, "a node is unreachable for clients"),
        Kind("slow-disk", "disk", slow_disk, "each write of a node's disk takes 20 to 400 ms more"),
        Kind("full-disk", "disk", full_disk, "there is no space for another segment of a node's log", 0.3),
        Kind("torn-tail", "disk", torn_tail, "kill -9, and the last write is torn"),
        Kind("lost-tail", "disk", lost_tail, "kill -9, the last synced writes are lost"),
        Kind("bit-flip", "disk", bit_flip, "kill -9, bits are flipped in the log"),
        Kind("truncate", "disk", truncate, "kill -9, a log segment is truncated"),
        Kind("delete", "disk", delete, "kill -9, a log segment is deleted"),
        Kind("wipe", "disk", wipe, "kill -9, the disk is empty"),
        Kind("old-disk", "disk", old_disk, "kill -9, an older copy of the disk is restored"),
        Kind("move", "replicas", move, "a node is drained and gets its replicas back, with a kill -9 on the way"),
    )
}


async def _hold_and_heal(victim: Victim) -> str:
    """Hold the link fault, then heal it with or without resetting connections."""
    await victim.wait()
    broken = victim.chance.random() < 0.5
    network = victim.cluster.network
    network.heal(reset=broken)
    if broken:
        return "connections broke"
    return "lost packets were retransmitted" if isinstance(network, PacketNetwork) else "held data arrived late"
