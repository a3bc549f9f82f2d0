"""A leader's custody of its Paxos group's part of the object store, for one term (ADR 48).

A renewal makes every earlier copy of the group's log stale:

1. The leader reads the ownership record, whose token its log must know.
2. It commits a new random token, and then replaces the record. A crash in between leaves both tokens valid.
3. It commits that the old token is no longer valid, so an outdated copy of the store is recognised too.

Invariant: the jobs that change the custody run one at a time.
"""

from corgi.base.batches.objects import Span, marker_of, record_of
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Slot
from corgi.broker.objects import evidence
from corgi.broker.objects.evidence import EXPLANATIONS, Record, Standing, cluster_prefix, own_prefix
from corgi.broker.objects.jobs import Jobs, Requests
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.limiter import Limiter
from corgi.broker.service.waits import write
from corgi.core.state.partitions.offloading import OwnershipChange, encode_change
from corgi.core.state.partitions.store_ownership import NO_RECORD, Ownership

ROUND_S = 60.0  # of uploads and deletions after one renewal
CHECK_S = 600.0  # between checks of an idle group; far below the time for which a copy holds its deletions
BACKOFF_S = 1.0
BACKOFF_MAX_S = 8.0
MARKERS_S = 4.0  # the backoff from which a missing marker is reported
COMMIT_S = 10.0
TOKENS_MAX = 16
TAIL_BYTES = 16  # of an upload that are read back


class Custody:
    """Its coroutines run as ``jobs``, which end with the term. They raise CorgiError.

    Attributes:
        alone: The block for a change of the custody, which one job enters at a time.
        problem: Why the store cannot be used, or "".
        retry_at: No background work begins before this time.
        check_at: When the record should be read again.
    """

    def __init__(self, host: ServiceHost, stores: ObjectStores, group: PaxosGroup) -> None:
        self.group = group
        self.machine = group.machine
        self.ballot = group.replica.ballot
        self.jobs = Jobs(host, lambda: self.current)
        self.alone = Limiter(host, 1)
        self.standing = Standing.UNKNOWN
        self.problem = ""
        self._lacks_marker = False
        self.retry_at = self.check_at = 0.0
        self._host = host
        self._stores = stores
        self._backoff_s = 0.0
        self._round_until = 0.0
        self._sharing: set[NodeId] = set()  # the replicas whose markers were seen in this round

    @property
    def current(self) -> bool:
        replica = self.group.replica
        return replica.leading and replica.ballot == self.ballot and self.group.machine is self.machine

    @property
    def ownership(self) -> Ownership:
        return self.machine.store.ownership

    @property
    def prefix(self) -> str:
        return own_prefix(self._host.options, self.machine)

    @property
    def location(self) -> str:
        return self._stores.resolve(self.ownership.location)

    @property
    def store(self) -> Requests:
        return Requests(self._stores.at(self.ownership.location))

    @property
    def may_upload(self) -> bool:
        return self._in_round and self._sharing.issuperset(self.group.replica.replicas)

    @property
    def _in_round(self) -> bool:
        return self._host.clock.now() < self._round_until and self.ownership.has_record

    # -- proofs -------------------------------------------------------------------------------------------------------

    async def prove(self) -> Record:
        """Check that the store is this group's, and that no other copy of the cluster owns it."""
        ownership = self.ownership
        standing, record = await evidence.examine(self.store, self._host.options, self.machine)
        if (ownership.location, ownership.prefix) != (self.ownership.location, self.ownership.prefix):
            raise CorgiError("unsettled", "the objects have just got another location")
        self.check_at = self._host.clock.now() + CHECK_S
        self.standing = standing
        if standing is not Standing.OWNED:
            self.problem = f"{self.location} {EXPLANATIONS[standing]}"
            self.check_at = 0.0
            raise CorgiError("store-unusable", self.problem)
        return record

    async def check(self) -> None:
        """Run the periodic check, whose success clears ``problem``. So it also looks for a marker that was missing."""
        await self.prove()
        if self._lacks_marker:
            await self.check_markers(self.ownership.location)

    async def prove_for_change(self) -> None:
        """Like ``prove``, before objects are added or deleted. It renews the record if no round is open."""
        if self._in_round:
            await self.prove()
        else:
            async with self.alone:
                await self._open_round()

    async def prepare_uploads(self) -> None:
        """Make ``may_upload`` true. A folder that the replicas do not share must not get the only copy."""
        await self.prove()
        sharing = await self.check_markers(self.ownership.location)
        if not evidence.has_evidence(self.machine):
            await self._ask_others()
        await self.prove_for_change()
        self._sharing = sharing

    async def check_markers(self, location: str) -> set[NodeId]:
        """Return the replicas, all of which must have stored their marker in a location."""
        store = Requests(self._stores.at(location))
        replicas = self.group.replica.replicas
        self._lacks_marker = False
        for node in replicas:
            if (await store.get(marker_of(cluster_prefix(self._host.options), node))) is None:
                self._lacks_marker = location == self.ownership.location
                what = f"node {node} does not use the same object_store, or has not reached it yet"
                raise CorgiError("store-unusable", what)
        return set(replicas)

    async def _ask_others(self) -> None:
        """Stand in for ``prove`` while this group has no evidence of its own."""
        location = self.ownership.location
        await self.check_markers(location)
        machines = [group.machine for group in self._host.groups if group.is_serving]
        others = [machine for machine in machines if machine.store.ownership.location == location]
        await evidence.check_place(self.store, self.location, self._host.options, others)

    async def upload(self, name: str, content: bytes) -> None:
        """Store an object, and prove that it is in this group's store.

        The object is looked for after the proof, because a mount may come back between the upload and the proof.
        """
        store = self.store
        has_evidence = evidence.has_evidence(self.machine)
        await store.put(name, content)
        if has_evidence:
            await self.prove()
        else:
            await self._ask_others()
        tail = await store.get(name, Span(len(content) - TAIL_BYTES, len(content)))
        if tail != content[-TAIL_BYTES:]:
            raise CorgiError("store-unusable", f"{self.location} does not have the object that it has just accepted")

    def ended(self, failure: CorgiError | None) -> None:
        """Record the result of a job that used the store. A failure ends the round."""
        if failure is None:
            self.problem = ""
            self._backoff_s = self.retry_at = 0.0
            return
        self._round_until = self.check_at = 0.0
        self._backoff_s = min(max(2 * self._backoff_s, BACKOFF_S), BACKOFF_MAX_S)
        self.retry_at = self._host.clock.now() + self._backoff_s
        if failure.code == "store-unusable" and self.standing is Standing.OWNED and self._backoff_s < MARKERS_S:
            return  # the replicas may just be storing their markers
        if failure.code in ("store-unusable", "backup-store-failed"):  # the log's failures have findings of their own
            self.problem = failure.message
            if self.standing is not Standing.DISPLACED:
                self._stores.on_failure()
        if failure.code == "backup-store-failed" and self.standing is not Standing.DISPLACED:
            self.standing = Standing.FAILING

    # -- changes ------------------------------------------------------------------------------------------------------

    async def commit(
        self, ownership: Ownership, *, last: Slot | None = None, lost: tuple[Slot, ...] | None = None
    ) -> None:
        """Commit a changed ``self.ownership``. The other arguments are those of ``OwnershipChange``."""
        body = encode_change(OwnershipChange(ownership._replace(version=ownership.version + 1), last, lost))
        kind = CommandKind.OWNERSHIP
        await write(self._host, self.group.id, kind, body, timeout_s=COMMIT_S, frees_space=True, fence=self.ballot)

    async def write_record(self, store: Requests, old: Record) -> Record:
        """Commit a new token, and then replace this record with it."""
        ownership = self.ownership
        new = Record.of(ownership.version + 1, f"{self._host.random.getrandbits(128):032x}")
        tokens = (*ownership.tokens, new.token)
        if len(tokens) > TOKENS_MAX:
            oldest = next(token for token in tokens[1:] if token != old.token)
            tokens = tuple([token for token in tokens if token != oldest])
        adopted_to = self.machine.objects.last if ownership.tokens == (NO_RECORD,) else ownership.adopted_to
        await self.commit(ownership._replace(tokens=tokens, adopted_to=adopted_to))
        assert new.content is not None
        if not (await store.replace(record_of(self.prefix, self.group.id), old.content, new.content)):
            raise CorgiError("unsettled", "the ownership record has changed meanwhile")
        return new

    async def take_over(self) -> None:
        """Make the store this group's, whatever its record says."""
        await self._renew(await evidence.read_record(self.store, self._host.options, self.machine))

    async def detach(self, prefix: str) -> None:
        """Give new objects a folder and a record of their own, and never delete the present ones."""
        if self.ownership.prefix != prefix:
            await self.commit(self.ownership._replace(tokens=(NO_RECORD,), prefix=prefix))
        self._round_until = 0.0
        await self._open_round()

    async def _open_round(self) -> None:
        record = await self.prove()
        if not self._in_round:
            await self._renew(record)
        self._sharing = set()
        self._round_until = self._host.clock.now() + ROUND_S

    async def _renew(self, old: Record) -> None:
        is_first = not evidence.has_evidence(self.machine)
        new = await self.write_record(self.store, old)
        if is_first:  # it must be in the store that the others know, because it is all that later proofs rest on
            await self._ask_others()
            if new != (await evidence.read_record(self.store, self._host.options, self.machine)):
                raise CorgiError("store-unusable", f"{self.location} does not have the record that it has accepted")
        unseen = [token for token in self.ownership.tokens[1:] if token not in (old.token, new.token)]
        await self.commit(self.ownership._replace(tokens=(new.token, *unseen)))
        await self.prove()
