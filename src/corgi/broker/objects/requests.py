"""The requests of ``corgi store``. Each concerns one Paxos group, and is served by its leader."""

from collections.abc import Awaitable
from functools import partial
from itertools import islice

from corgi.base.batches.objects import marker_of
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import admin_only
from corgi.broker.objects import inventory, rules
from corgi.broker.objects.audit import Audit
from corgi.broker.objects.evidence import cluster_prefix, name_in
from corgi.broker.objects.fail_over import Comparison, FailOver
from corgi.broker.objects.jobs import Job, Requests
from corgi.broker.objects.move import check_distinct
from corgi.broker.objects.service import ObjectStorage
from corgi.broker.objects.steward import Steward
from corgi.broker.paxos_groups.object_downloads import Harm
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.wire.store_messages import (
    OBJECTS_LISTED_MAX,
    BadObject,
    ChangeStore,
    ChangeStoreReply,
    DescribeStore,
    DescribeStoreReply,
    StoreAction,
)

AUDITS_MAX = 4  # of one Paxos group; finished ones make way


class StoreRequests(Service):
    """A request whose node stops leading is answered with "not-leader", so its client sends it again."""

    def __init__(self, host: ServiceHost, storage: ObjectStorage) -> None:
        self._host = host
        self._storage = storage

    def _steward(self, number: GroupId) -> Steward:
        """Raises CorgiError "invalid-argument" or "not-leader"."""
        if number not in self._host.options.durable:
            raise CorgiError("invalid-argument", f"there is no durable Paxos group {number}")
        group = self._host.groups[number]
        if (steward := self._storage.steward_of(group)) is None:
            raise CorgiError("not-leader", f"node {self._host.options.node} does not lead Paxos group {number}")
        return steward

    # -- describing ---------------------------------------------------------------------------------------------------

    @handles(DescribeStore, permission=admin_only)  # the store has the old messages of all topics
    def _describe(self, client: ClientSession, message: DescribeStore) -> Awaitable[DescribeStoreReply]:
        steward = self._steward(message.group)
        audit = self._audit(steward, message) if message.ticket else None
        return _as_job(steward, partial(self._description, steward, audit))

    def _audit(self, steward: Steward, message: DescribeStore) -> Audit:
        audits = steward.audits
        if message.ticket not in audits:
            if len(audits) >= AUDITS_MAX:
                oldest = next((ticket for ticket, audit in audits.items() if audit.ended), None)
                if oldest is None:
                    raise CorgiError("overloaded", f"{AUDITS_MAX} verifications of the object store are running")
                del audits[oldest]
            audit = audits[message.ticket] = Audit(steward.custody, self._storage.cache, checksums=message.checksums)
            steward.custody.jobs.start(audit.run).when_done(lambda ended: audit.finish(ended.error))
        return audits[message.ticket]

    async def _description(self, steward: Steward, audit: Audit | None) -> DescribeStoreReply:
        custody = steward.custody
        has_ended = audit is not None and audit.ended  # before the results are collected
        harms = dict.fromkeys(sorted(custody.machine.store.lost), "lost")
        troubles = steward.troubles()
        harms = {slot: str(troubles[slot].fault.harm) for slot in sorted(troubles.keys() - harms.keys())} | harms
        bad = await self._bad_objects(steward, dict(islice(harms.items(), OBJECTS_LISTED_MAX)))
        unreadable = [trouble.fault.text for trouble in troubles.values() if trouble.fault.harm is Harm.UNREADABLE]
        probe = self._storage.probe
        of_peers = [f"node {node} cannot use the store; its log has the cause" for node in probe.failing_peers]
        return DescribeStoreReply(
            OK,
            groups=self._host.options.durable,
            leader=self._host.options.node,
            location=custody.location,
            standing=custody.standing,
            problem=next(filter(None, (custody.problem, probe.problem, *unreadable, *of_peers)), ""),
            remote_bytes=sum([log.remote_bytes for log in custody.machine.partitions.values()]),
            target=self._storage.stores.resolve(self._storage.stores.target),
            moving=steward.must_move,
            uncopied=0 if steward.move is None else steward.move.remaining,
            move_problem=steward.move_problem if steward.must_move else "",
            bad=tuple(bad),
            more_bad=max(len(harms) - OBJECTS_LISTED_MAX, 0),
            total=0 if audit is None else audit.total,
            checked=0 if audit is None else audit.checked,
            verified=has_ended,
            verify_problem="" if audit is None else audit.error,
            named_target=self._storage.stores.target,
        )

    async def _bad_objects(self, steward: Steward, harms: dict[Slot, str]) -> list[BadObject]:
        machine = steward.custody.machine
        bad: list[BadObject] = []
        for log in [log for log in machine.partitions.values() if log.remote_bytes] if harms else ():
            topic = self._host.meta.topics.by_id.get(log.topic)
            for entry in map(log.entry, log.stored_in(set(harms))):
                place = topic.name if topic else "", log.partition, max(entry.base_offset, log.start)
                last = entry.end_offset - 1
                bad.append(BadObject(entry.slot, name_in(machine, entry.slot), harms[entry.slot], *place, last))
            await steward.custody.jobs.pause()
        return bad

    # -- changing -----------------------------------------------------------------------------------------------------

    @handles(ChangeStore, permission=admin_only, audit=rules.audit_change)
    def _change(self, client: ClientSession, message: ChangeStore) -> Awaitable[ChangeStoreReply]:
        steward = self._steward(message.group)
        if not cluster_prefix(self._host.options):
            raise CorgiError("store-unusable", "an embedded broker has no object store")
        return _as_job(steward, partial(self._changed, steward, message))

    async def _changed(self, steward: Steward, message: ChangeStore) -> ChangeStoreReply:
        custody = steward.custody
        reply = ChangeStoreReply(OK)
        match message.action:
            case StoreAction.MOVE:
                await self._move(steward, message.location, force=message.force)
                return reply
            case StoreAction.CANCEL_MOVE:
                await self._record_target(custody.ownership.location)
                return reply
            case StoreAction.CHECK_REPLICA:
                return _counts(await FailOver(self._host, self._storage.stores, custody, message.location).check())
            case StoreAction.FAIL_OVER:
                reply = _counts(await steward.fail_over(message.location))
            case StoreAction.TAKE_OVER:
                if not message.force:
                    await self._check_complete(steward)
                async with custody.alone:
                    await custody.take_over()
            case StoreAction.DETACH:
                prefix = f"{cluster_prefix(self._host.options)}-{message.ticket:016x}"
                async with custody.alone:
                    await custody.detach(prefix)
            case StoreAction.ACCEPT_LOSS:
                await Audit(custody, self._storage.cache).accept_loss(list(message.objects))
        custody.ended(None)
        self._storage.probe.soon()
        steward.sweep_at = 0.0
        return reply

    async def _check_complete(self, steward: Steward) -> None:
        """Refuse a store that lacks a marker or an object, so that no wrong mount or old copy is taken over."""
        custody = steward.custody
        try:
            await custody.check_markers(custody.ownership.location)
            sizes = await inventory.referenced(custody)
            present = await inventory.listed(
                custody, custody.store, [one.name for one in custody.machine.objects.prefixes]
            )
            absent = {*(await inventory.lacking(custody, sizes, present))} - custody.machine.store.lost
            if count := len(absent.intersection(await inventory.referenced(custody))):
                raise CorgiError("store-unusable", f"it lacks {count} objects of Paxos group {custody.group.id}")
        except CorgiError as error:
            remedy = "check its mount, or use --force if what it lacks is permanently gone"
            raise CorgiError("store-unusable", f"{custody.location}: {error.message}; {remedy}") from None

    async def _move(self, steward: Steward, target: str, *, force: bool) -> None:
        """Check that this node can use the target, and then record it. With ``force`` it may be the present store."""
        options, stores = self._host.options, self._storage.stores
        if not force and target not in (stores.target, steward.custody.ownership.location):
            await check_distinct(self._host, stores, steward.custody, target)
        await Requests(stores.at(target)).put(marker_of(cluster_prefix(options), options.node), b"")
        await self._record_target(target)

    async def _record_target(self, target: str) -> None:
        await self._storage.location.move_to(target)


def _counts(comparison: Comparison) -> ChangeStoreReply:
    return ChangeStoreReply(OK, present=comparison.present, absent=len(comparison.absent))


async def _as_job[T](steward: Steward, request: Job[T]) -> T:
    """Run a request for as long as this node leads the Paxos group."""
    try:
        return await steward.custody.jobs.start(request)
    except CorgiError as error:
        if error.code == "backup-store-failed":
            raise CorgiError("store-unusable", error.message) from None
        raise
