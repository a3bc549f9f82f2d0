"""Spool requests: which messages a node accepts without a majority, and how many.

Each Paxos group has its own spool, because groups regain their majorities separately. Spooling needs none of the
group's state, so it also works on a node that does not host the group.

Invariant: after a batch is rejected temporarily, no later batch of its partition is accepted from the request.
"""

from collections.abc import Mapping
from itertools import groupby
from typing import override

from corgi.base.batches.batch import check_batch
from corgi.base.errors import CorgiError, write_error
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.limits import MIB
from corgi.base.ports import ClientSession, SpoolFiles, SpoolName
from corgi.broker.access.appends import may_produce
from corgi.broker.access.declarations import handles
from corgi.broker.service.bounds import REQUEST_BATCHES_MAX, check_count
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_capacity, check_writable, is_resend
from corgi.broker.spool.group_spool import GroupSpool, Result
from corgi.core.log.spool import Entry
from corgi.core.state.partitions.spooled import may_be_spooled
from corgi.wire.messages import ErrorReply
from corgi.wire.spool_messages import Spool, SpoolReply

UNWRITTEN_BYTES_MAX = 32 * MIB  # waiting for the disk
CHECK_S = 0.03  # between checks of a spool that holds messages
FULL_S = 5.0  # how long the spool is reported as full after a rejection


class Spools(Service):
    """All spools of a node. They have no deadline of their own: advancing with the heartbeats is often enough."""

    def __init__(self, host: ServiceHost, router: PartitionRouter) -> None:
        self._host = host
        self._router = router
        self._disk: SpoolFiles | None = None
        self._groups: dict[GroupId, GroupSpool] = {}
        self._full_until = float("-inf")
        self._check_at = 0.0

    def open(self, disk: SpoolFiles, sizes: Mapping[SpoolName, int]) -> None:
        """Open the spools at startup. ``sizes`` describes the files found."""
        self._disk = disk
        for group, found in groupby(sorted(sizes.items()), key=lambda one: one[0].group):
            self._of(group).recover(list(found))

    @handles(Spool, permission=may_produce, messaging=True)
    def received(self, client: ClientSession, correlation: int, message: Spool, payload: memoryview) -> None:
        """Handle a Spool request.

        Raises CorgiError "invalid-argument", "spool-full", "overloaded" or "unsettled" for the request as a whole.
        """
        check_count("batches", len(message.batches), REQUEST_BATCHES_MAX)
        groups, entries, refused = self._sort(client, message, payload)
        if len(groups) > 1:
            raise CorgiError("invalid-argument", "all batches of a Spool request must belong to one Paxos group")
        spool = self._of(groups.pop()) if groups else None

        def answer(results: list[Result] | CorgiError) -> None:
            if client.closed:
                return
            if isinstance(results, CorgiError):
                error = write_error(self._full(results.message), in_doubt=results.in_doubt)
                client.reply(correlation, ErrorReply(error.kind.number, error.message))
                return
            for i, error in refused.items():
                results.insert(i, (error.kind.number, Offset(-1), -1))
            detail = next((error.message for error in refused.values()), "")
            client.reply(correlation, SpoolReply(tuple(results), detail, spool is not None and spool.draining))

        if spool is None:
            answer([])
        else:
            self._check_capacity(spool, len(payload))
            spool.take(entries, answer)

    @override
    def next_deadline(self) -> float | None:
        return self._check_at if any(spool.has_work for spool in self._groups.values()) else None

    @override
    def advance(self, now: float) -> None:
        self._check_at = now + CHECK_S
        for spool in self._groups.values():
            spool.advance()

    @override
    def gauges(self) -> dict[str, float]:
        spools = self._groups.values()
        return {
            "spool_messages": sum([spool.messages for spool in spools]),
            "spool_bytes": sum([spool.bytes + spool.unwritten for spool in spools]),
            "spool_full": float(self._host.clock.now() < self._full_until),
        }

    def _of(self, group: GroupId) -> GroupSpool:
        assert self._disk is not None, "the spools are opened before clients are served"
        if group not in self._groups:
            self._groups[group] = GroupSpool(self._host, self._disk, group)
        return self._groups[group]

    def _sort(
        self, client: ClientSession, message: Spool, payload: memoryview
    ) -> tuple[set[GroupId], list[Entry], dict[int, CorgiError]]:
        """Return the groups and entries of the accepted batches, and the errors of the others by index."""
        groups: set[GroupId] = set()
        entries: list[Entry] = []
        refused: dict[int, CorgiError] = {}
        held_up: dict[tuple[TopicId, int], CorgiError] = {}
        at = 0
        for i, (topic, partition, length) in enumerate(message.batches):
            batch = payload[at : at + length]
            at += length
            if (topic, partition) in held_up:
                refused[i] = held_up[topic, partition]
                continue
            try:
                groups.add(self._admit(topic, partition, batch, placed=message.placed))
                entries.append((topic, partition, bytes(batch)))
            except CorgiError as error:
                refused[i] = error
                if error.retryable:
                    held_up[topic, partition] = error
        return groups, entries, refused

    def _admit(self, topic: TopicId, partition: int, batch: memoryview, *, placed: bool) -> GroupId:
        """Return the group of a batch that may be spooled. Raises CorgiError otherwise."""
        if not may_be_spooled(check_batch(batch)):
            text = "only non-transactional batches of idempotent producers can be spooled"
            raise CorgiError("invalid-argument", text)
        route = self._router.to_publish(topic, partition)
        found = self._router.topics.by_id.get(topic)
        if found is None or not found.settings.is_available or route.group >= len(self._host.groups):
            raise CorgiError("unsettled", f"topic {topic} is not known to have availability=available on this node")
        if found.settings.is_frozen:  # other writes are refused when they are applied, but this is acknowledged before
            raise CorgiError("topic-frozen")
        check_writable(route, batch, placed=placed)
        if route.check_size is not None and not is_resend(self._host.groups[route.group], topic, partition, batch):
            check_capacity(route, batch)
        return route.group

    def _check_capacity(self, spool: GroupSpool, size: int) -> None:
        """Raise CorgiError if the request does not fit.

        An empty spool accepts one request however full the others are, because its group may have a majority.
        """
        options = self._host.options
        record = self._host.meta.nodes.view.nodes.get(options.node)
        if record is not None and record.leaving:
            raise CorgiError("unsettled", f"node {options.node} is leaving the cluster and no longer spools messages")
        unwritten = sum([one.unwritten for one in self._groups.values()])
        if unwritten > UNWRITTEN_BYTES_MAX:
            raise CorgiError("overloaded", f"{unwritten} bytes are waiting for the disk of node {options.node}")
        total = unwritten + sum([one.bytes for one in self._groups.values()])
        if total + size > options.spool_bytes and spool.bytes + spool.unwritten:
            raise self._full(f"it holds {total} bytes, spool_bytes is {options.spool_bytes}")

    def _full(self, why: str) -> CorgiError:
        now = self._host.clock.now()
        if now >= self._full_until:
            self._host.note("spool-full", GroupId(0), why)
        self._full_until = now + FULL_S
        self._host.count("spool_refused_requests")
        return CorgiError("spool-full", f"the spool of node {self._host.options.node} is full: {why}")
