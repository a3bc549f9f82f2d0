"""The check "no leak", which ends every program on simulated nodes, after its workers have stopped.

1. All consumer groups are deleted. After a while, no table holds one of their names.
2. All topics are deleted. After a while, no table has more entries than before the program.
"""

import asyncio

import corgi
from corgi.base.topics.topic_settings import ParsedSettings
from model.census import Census
from model.states import Mismatch

HOUR_S = 3_600
DAY_S = 24 * HOUR_S
# How long the nodes run after each leap in time. Some cleanups take several rounds, and uneven times keep a census
# from always meeting a periodic command in flight.
AWAKE_S = (2.33, 2.67, 3.19, 5.43)

# Open faults. A test checks that each still occurs.
KNOWN_LEAKS = {}

# The tables that need not shrink, by reason.
BOUNDED = {
    "indexes of the log and the internal topics, which shrink when a segment is freed or compacted": (
        "SlotTable._blocks", "Space._bytes", "Space._died", "Space._squares", "Space._values",
        "PartitionLog._blocks", "PartitionLog._starts",
        "PartitionLog._tail", "PartitionLog._epochs", "PartitionLog._epoch_starts",
    ),
    "caches with a limit": (
        "Values.tail", "Values._cache", "BatchCache._batches", "Boundaries._cache", "ObjectCache._heads",
        "ObjectCache._cached", "ObjectReads._visits", "Outlines._outlines",
    ),
    "rebuilt when most entries are stale": ("Scheduler.heap", "Scheduler._due"),
    "replaced by the next listing": ("Groups._topic_names",),
    "one window, which a former leader keeps until its next term": ("_Follower.unanswered",),
    "at most MARKS_MAX": ("Machine.timeline",),
    "at most NAMES_MAX": ("Machine.producer_names",),
    "at most POSTINGS_MAX": ("HistoryIndexes._by_group",),
    "at most REMEMBERED_MAX": ("LastDueTimes._due_ms",),
    "the next use removes the expired entries": (
        "Timers.history", "GroupCheck._known", "ObjectReads._active", "OvertakenGroups._warned_at",
    ),
    "one entry for each length of an ID; the buckets are bytes": ("PackedTable._by_length",),
    "one entry for each counter, kind of request or service": (
        "Node.counters", "Requests._counts", "Agenda._deadlines",
    ),
    "the Paxos groups that have ever stored an object": ("Probe._watch", "Offloading._watch"),
    "the Paxos groups with a compacted internal topic of several batches": ("Compaction._watch",),
    "the Paxos groups with a recent command, which may be a tick": ("Ticks._watch",),
    "the Paxos groups that await their preferred leader, since a leap looks like a slow link": ("Leadership._watch",),
    "one entry for each object store": ("Probe._probed",),
    "a fixed amount for each node or Paxos group": (
        "Machine.windows", "Coordinators.by_home", "Sender._groups", "FailureDetector.stalls", "Retention._quiet",
        "Nodes.view",
    ),
}  # fmt: skip

# These are as large as the number of concurrent transactions has been. The tables of their members still count.
POOLS = ("AtomicBlocks._idle_producers", "OwnProducers._free")


class LeakCheck:
    """Compares the nodes and one client with their state when it was created."""

    def __init__(self, cluster, mq):
        self._cluster = cluster
        self._mq = mq
        self._initial = self._census().entries
        del self._initial["GroupWatch._selected"]  # a new cluster is still raising its feature level

    async def verify(self):
        try:
            await self._pass(HOUR_S)  # new leaders stop waiting for workers
            await self._pass(DAY_S)  # sessions, leases and transactions end
            await self._delete_groups()
            await self._delete_topics()
        except corgi.CorgiError as error:
            raise Mismatch(f"the final deletion raises {error.code}", error) from error

    async def _delete_groups(self):
        names = [group.name for group in await self._mq.groups.list()]
        for name in names:
            await self._mq.groups.delete(name)
        for topic in await self._mq.topics.list():  # the nodes continue to work for a group that a topic declares
            settings = ParsedSettings.of(topic.config)
            names = set(names) - {*settings.cleanup_groups, settings.results_group}
        for awake_s in AWAKE_S:
            await self._pass(2 * HOUR_S, awake_s)
            census = self._census(names=names)
            if not census.mentions:
                return
        raise _leak("a deleted consumer group stays in", census.mentions, census)

    async def _delete_topics(self):
        while topics := await self._mq.topics.list():  # deleting one may delete others
            await self._mq.topics.delete(topics[0].name)
        await self._pass(8 * DAY_S)
        for awake_s in AWAKE_S:
            await self._pass(8 * DAY_S, awake_s)
            census = self._census()
            growth = census.entries - self._initial
            for pool in POOLS:
                del growth[pool]
            if not growth:
                return
        raise _leak("a leak in", growth, census)

    async def _pass(self, seconds, awake_s=AWAKE_S[0]):
        await asyncio.sleep(0.2)  # so that no request is under way
        self._cluster.leap(seconds)
        await asyncio.sleep(awake_s)

    def _census(self, names=()):
        nodes = self._cluster.nodes
        roots = [*[nodes.process_of(node).node for node in nodes.up()], self._mq, self._mq._shell]
        connections = [session for session in self._cluster._connections.sessions if session.open]
        skipped = set(KNOWN_LEAKS).union(*BOUNDED.values())
        return Census(roots, skipped=skipped, names=names, connections=connections)


def _leak(text, tables, census):
    """Name the table that is closest to a root, because the others are often parts of its entries."""
    paths = sorted(map(census.path, tables), key=len)
    details = "".join(f"\n  {tables[path[-1]]} in {' > '.join(path)}" for path in paths)
    return Mismatch(f"{text} {paths[0][-1]}", details)
