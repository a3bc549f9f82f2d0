"""The coordinator of a cut, which is the node that received the request.

1. It asks the leader of every durable Paxos group for a first barrier.
2. Once all of those are applied, at some instant T, it asks for the second barriers.
3. Each second barrier is chosen after T. If it directly follows the first one, the group's log ended with the first
   barrier at T.

The cut is therefore the state of all groups at one instant, which is what a power loss at T would have left. If any
group fails a step, the attempt is aborted and repeated under a new id.

Invariant: no second barrier is requested before all first barriers are applied.
"""

from collections.abc import Callable

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.ports import ClientSession
from corgi.base.support.backoff import Backoff
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.core.paxos.node_messages import CutReply, CutRequest, CutStep
from corgi.wire.backup_messages import CutPart, TakeCut, TakeCutReply

REQUESTS_MAX = 4
SEAL_S = 2.0  # time allowed for the second barriers; writes are not paused meanwhile
BEGIN_S = 0.5  # time allowed for the first barriers after the pause has ended; idle groups are still undisturbed then
RETRY_S = 0.1  # doubles with each failed attempt
RETRY_MAX_S = 1.6
MEMORY_ATTEMPTS = 5  # later ones omit the memory groups, so that a stalled one cannot prevent a backup
RANDOM_BITS = 20  # the low bits of a cut's id; the others are its time in ms

Done = Callable[[TakeCutReply | CorgiError], None]


class _Request:
    """One client's request. ``cut`` is 0 between attempts, and ``due`` is the end of the attempt or of that wait."""

    __slots__ = (
        "attempts", "awaited", "backoff", "client", "cut", "deadline", "done", "due", "failure", "leaders", "memory",
        "parts", "pause_ms", "paused_us", "step",
    )  # fmt: skip

    def __init__(self, client: ClientSession, message: TakeCut, now: float, done: Done, backoff: Backoff) -> None:
        self.client = client
        self.done = done
        self.pause_ms = message.pause_ms
        self.memory = message.memory
        self.deadline = now + message.timeout_ms / 1000
        self.due = now
        self.attempts = 0
        self.backoff = backoff
        self.cut = 0
        self.step = CutStep.BEGIN
        self.leaders: dict[GroupId, NodeId] = {}
        self.awaited: set[GroupId] = set()
        self.parts: list[CutPart] = []
        self.paused_us = 0
        self.failure = CorgiError("timeout", "the cut for the backup timed out")


class CutCoordinator:
    """Takes cuts. ``send`` also delivers to this node, and ``linked`` returns whether a peer is reachable."""

    def __init__(
        self, ctx: NodeContext, linked: Callable[[NodeId], bool], send: Callable[[NodeId, CutRequest], None]
    ) -> None:
        self._ctx = ctx
        self._linked = linked
        self._send = send
        self.requests: list[_Request] = []

    def take(self, client: ClientSession, message: TakeCut, done: Done) -> None:
        """Start taking a cut. ``done`` is called once. Raises CorgiError "overloaded"."""
        if len(self.requests) >= REQUESTS_MAX:
            raise CorgiError("overloaded", f"{REQUESTS_MAX} backups are already being started on this node")
        backoff = Backoff(RETRY_S, RETRY_MAX_S, self._ctx.random.random)
        self.requests.append(_Request(client, message, self._ctx.clock.now(), done, backoff))

    def advance(self, now: float) -> None:
        """Start the attempts that are due, and end those that have timed out."""
        for request in list(self.requests):
            if request.cut and now >= min(request.due, request.deadline):
                self._retry(request, _too_slow(request, min(request.awaited)))
            if request.cut:
                continue
            if now >= request.deadline or request.client.closed:
                self._finish(request, request.failure)
            elif now >= request.due:
                self._begin(request, now)

    def _begin(self, request: _Request, now: float) -> None:
        ctx = self._ctx
        request.leaders = {number: ctx.groups[number].replica.leader for number in ctx.options.durable}
        for number, leader in request.leaders.items():
            if not self._is_reachable(leader) or ctx.groups[number].is_gated:
                request.failure = CorgiError("no-quorum", f"Paxos group {number} has no leader that can take a backup")
                request.due = now + RETRY_S
                return
        if request.memory and request.attempts < MEMORY_ATTEMPTS:
            request.leaders |= self._memory_leaders()
        ctx.count("backup_cut_attempts")
        request.attempts += 1
        request.cut = (ctx.wall_ms() << RANDOM_BITS | ctx.random.getrandbits(RANDOM_BITS)) % 2**63 or 1
        request.parts = []
        self._ask(request, CutStep.BEGIN, now + request.pause_ms / 1000 + BEGIN_S)

    def _is_reachable(self, leader: NodeId) -> bool:
        return leader == self._ctx.options.node or (leader != 0 and self._linked(leader))

    def _memory_leaders(self) -> dict[GroupId, NodeId]:
        """Return the reachable leaders of the memory groups that have topics."""
        ctx = self._ctx
        topics = [topic for topic in ctx.meta.topics.by_id.values() if topic.settings.in_memory]
        used = [ctx.groups[number] for number in ctx.options.memory if any(one.partitions_in(number) for one in topics)]
        leaders = {group.id: group.replica.leader for group in used if not group.is_gated}
        return {number: leader for number, leader in leaders.items() if self._is_reachable(leader)}

    def _ask(self, request: _Request, step: CutStep, due: float) -> None:
        request.step, request.due, request.awaited = step, due, set(request.leaders)
        for node in sorted(set(request.leaders.values())):
            groups = tuple(number for number, leader in request.leaders.items() if leader == node)
            self._send(node, CutRequest(request.cut, step, groups, request.pause_ms))

    def on_reply(self, sender: NodeId, message: CutReply) -> None:
        """Count a leader's reply, and take the next step after the last one."""
        request = next((request for request in self.requests if request.cut == message.cut), None)
        if request is None or request.leaders.get(message.group) != sender:
            return
        request.paused_us = max(request.paused_us, message.paused_us)
        if not message.slot:
            self._retry(request, _too_slow(request, message.group))
        elif message.group == META_GROUP and message.added_groups != self._added_groups(request):
            self._retry(request, CorgiError("unsettled", "Paxos groups were added during the cut for the backup"))
        elif message.step == request.step and message.group in request.awaited:
            request.awaited.remove(message.group)
            if message.step == CutStep.END:
                request.parts.append(CutPart(message.group, message.slot, sender))
            if not request.awaited:
                self._step_done(request)

    def _added_groups(self, request: _Request) -> int:
        return sum(number >= self._ctx.options.first_groups for number in request.leaders)

    def _step_done(self, request: _Request) -> None:
        ctx, options = self._ctx, self._ctx.options
        if request.step == CutStep.BEGIN:
            self._ask(request, CutStep.END, ctx.clock.now() + SEAL_S)
            return
        ctx.count("backup_cuts")
        reply = TakeCutReply(
            0,
            cut=request.cut,
            time_ms=request.cut >> RANDOM_BITS,
            cluster=options.cluster.hex(),
            groups=options.groups,
            memory_groups=options.memory_groups,
            parts=tuple(sorted(request.parts, key=lambda part: part.group)),
            attempts=request.attempts,
            paused_us=request.paused_us,
        )
        self._finish(request, reply)

    def _retry(self, request: _Request, failure: CorgiError) -> None:
        self._ask(request, CutStep.ABORT, 0.0)
        request.cut, request.failure = 0, failure
        request.due = self._ctx.clock.now() + request.backoff.next()

    def _finish(self, request: _Request, result: TakeCutReply | CorgiError) -> None:
        self.requests.remove(request)
        request.done(result)


def _too_slow(request: _Request, group: GroupId) -> CorgiError:
    what = (
        f"no consistent cut after {request.attempts} attempts: Paxos group {group} changed its leader, or the barriers "
        f"took longer than the allowed pause of {request.pause_ms} ms"
    )
    return CorgiError("backup-cut-failed", what)
