"""An adapter that makes members of Kafka's consumer protocol (KIP-848) members of Corgi's own consumer groups.

The two protocols are alike: the coordinator assigns, members report what they hold, and a partition is revoked from its
holder before the next member gets it. So each Kafka heartbeat is translated into a native one, and members of both
kinds may share a group. Kafka's member epochs are handled in ``member_epochs``.

A pattern subscription is resolved at every heartbeat, to the matching topics that the client may describe. To the
coordinator, a new matching topic is an ordinary change of subscription.
"""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from corgi.base.errors import BY_NUMBER, OK, CorgiError, error_from_number
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession, Message
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.group import CLOSED_GRACE_S, ConsumerGroup, KafkaHeartbeat, Member
from corgi.broker.consumers.group_configs import GroupConfigs
from corgi.broker.consumers.member_epochs import NO_OWNER_EPOCH, MemberEpochs
from corgi.broker.consumers.records import StoredMember
from corgi.broker.consumers.terms import Term, Terms
from corgi.broker.consumers.topic_patterns import TopicPatterns
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.wire.group_bounds import SESSION_MS_MAX, TOPICS_MAX
from corgi.wire.group_messages import GroupHeartbeat, GroupHeartbeatReply
from corgi.wire.messages import ErrorReply

SESSION_MS = 45_000  # the default
INTERVAL_MS = 1_000  # the default; members learn of changes only from heartbeat responses
REBALANCING_INTERVAL_MS = 200  # so that partitions are not left idle while they move ...
REBALANCING_HEARTBEATS_PER_S = 200  # ... unless the whole group would then send more heartbeats than this
assert 2 * INTERVAL_MS < 1000 * CLOSED_GRACE_S, "a member that loses its connection must be back in time"

# Special epochs.
JOINS = 0
LEAVES = -1
PAUSES = -2  # a static member pauses when its process is being replaced

_GROUP_FULL = ("too-many-members", "too-many-partitions")


class ConsumerHeartbeat(NamedTuple):
    """A heartbeat. None, and a negative ``rebalance_ms``, mean "unchanged"; an empty ``pattern`` removes it.

    ``may_describe`` says whether the client is allowed to see a topic.
    """

    member: str
    epoch: int
    instance: str | None
    rebalance_ms: int
    topics: Sequence[str] | None
    owned: Sequence[tuple[TopicId, int]] | None
    client: str
    host: str
    pattern: str | None = None
    assignor: str | None = None
    may_describe: Callable[[str], bool] = lambda _: True


class ConsumerHeartbeatResult(NamedTuple):
    """``assignment`` is None if it is unchanged. ``interval_ms`` is the time until the next heartbeat."""

    error: int
    text: str = ""
    member: str = ""
    epoch: int = 0
    interval_ms: int = INTERVAL_MS
    assignment: Sequence[Unit] | None = None


Ask = Callable[[GroupHeartbeat], Coroutine[Any, None, Message]]
"""Sends a native heartbeat to this node, as any client would."""


class _Call(NamedTuple):
    """One attempt at a heartbeat. If the topics must be scanned for its pattern first, it waits for ``scanned``."""

    group: str
    request: ConsumerHeartbeat
    ask: Ask
    scanned: Future[None]


class ConsumerMembers:
    """Translates KIP-848 heartbeats."""

    def __init__(self, host: ServiceHost, terms: Terms, configs: GroupConfigs) -> None:
        self._host = host
        self._terms = terms
        self._configs = configs
        self._patterns = TopicPatterns(host)

    async def heartbeat(
        self, client: ClientSession, name: str, request: ConsumerHeartbeat, ask: Ask
    ) -> ConsumerHeartbeatResult:
        """Return the coordinator's answer. Raises CorgiError."""
        while True:
            term = await self._terms.attend(name, client)
            call = _Call(name, request, ask, Future())
            result = await self._dispatch(term, call)
            if result is not None:
                return result
            with self._host.driver.while_connected(client):
                await call.scanned

    async def _dispatch(self, term: Term, call: _Call) -> ConsumerHeartbeatResult | None:
        """Return None if the call must be repeated after a scan."""
        request = call.request
        group = term.groups.get(call.group)
        member = None if group is None else group.members.get(request.member)
        if request.epoch < JOINS:
            if group is not None and member is not None:
                self._leave(group, member, call)
            return ConsumerHeartbeatResult(OK, "", request.member, request.epoch)
        if request.epoch == JOINS:
            return await self._join(group, member, call)
        if group is None or member is None:
            raise CorgiError("unknown-member", f"{request.member!r} is not a member of {call.group!r}")
        return await self._stay(term, group, member, call)

    def _leave(self, group: ConsumerGroup, member: Member, call: _Call) -> None:
        if call.request.epoch == PAUSES and member.stored.instance:
            group.pause(call.request.member, self._host.clock.now())
        else:
            self._host.driver.spawn(call.ask(GroupHeartbeat(group.name, call.request.member, 0, (), leave=True)))

    async def _join(
        self, group: ConsumerGroup | None, member: Member | None, call: _Call
    ) -> ConsumerHeartbeatResult | None:
        request = call.request
        if request.topics is None and request.pattern is None:
            raise CorgiError("invalid-argument", "a member that joins must name its topics or a pattern")
        name = request.member or f"{self._host.random.getrandbits(128):032x}"
        if group is not None:
            group.check_instance(name, request.instance or "")
        defaults = StoredMember(name, request.instance or "", request.client, (), SESSION_MS, SESSION_MS)
        message = self._translate(call, defaults)
        if message is None:
            return None
        previous_epoch = 0 if member is None or member.epochs is None else member.epochs.epoch
        return await self._send(call, message, MemberEpochs(previous_epoch, {}, request.host), None)

    async def _stay(
        self, term: Term, group: ConsumerGroup, member: Member, call: _Call
    ) -> ConsumerHeartbeatResult | None:
        request = call.request
        stored = member.stored
        message = self._translate(call, stored)
        if message is None:
            return None
        owned = None if request.owned is None else [(topic, partition, 0) for topic, partition in request.owned]
        epochs = member.epochs
        if epochs is None:  # it joined an earlier coordinator, and may hold its own units and those that were reset
            units = list(term.owners.of(group.name)) if owned is None else owned
            unverified = dict.fromkeys(filter(group.was_reset, units) if owned is None else owned, NO_OWNER_EPOCH)
            epochs = MemberEpochs(request.epoch, {**unverified, **group.kept_by(request.member, units)}, request.host)
        serial = epochs.heard(request.epoch, owned, self._host.clock.now(), message.rebalance_ms / 1000)
        known = epochs is member.epochs and epochs.changes == epochs.known
        message = replace(message, epoch=serial, owned=None if known else tuple([(*unit, 0) for unit in epochs.held]))
        only_matches_changed = message.pattern and (message.pattern, message.named) == (stored.pattern, stored.named)
        return await self._send(call, message, epochs, stored.topics if only_matches_changed else None)

    def _translate(self, call: _Call, before: StoredMember) -> KafkaHeartbeat | None:
        """Return the native heartbeat for a joining member, or None if the call is retried after a pattern scan."""
        request = call.request
        pattern = before.pattern if request.pattern is None else request.pattern
        named = before.named_topics if request.topics is None else tuple(sorted(set(request.topics)))
        topics = named
        if pattern:
            matches = self._patterns.matches(pattern, call.scanned.finish)
            if matches is None:
                return None
            topics = tuple(sorted({*named, *filter(request.may_describe, matches)}))
            if len(topics) > TOPICS_MAX and (pattern, named) == (before.pattern, before.named):
                topics = self._keep_topics(before.topics)
        timing = self._configs.consumer_timing(call.group)
        return KafkaHeartbeat(
            group=call.group,
            member=before.member,
            epoch=0,
            topics=topics,
            instance=before.instance,
            client=before.client,
            slices=1,
            session_ms=timing.session_ms,
            rebalance_ms=before.rebalance_ms if request.rebalance_ms < 0 else min(request.rebalance_ms, SESSION_MS_MAX),
            owned=(),
            pattern=pattern,
            named=named if pattern else (),
            assignor=before.assignor if call.request.assignor is None else call.request.assignor,
            heartbeat_ms=timing.heartbeat_ms,
            assignment_interval_ms=timing.assignment_interval_ms,
        )

    def _keep_topics(self, topics: tuple[str, ...]) -> tuple[str, ...]:
        """New matches would exceed a limit. An error would stop the consumer, so it keeps the topics that it has."""
        self._host.count("group_pattern_matches_refused")
        return topics

    async def _send(
        self, call: _Call, message: KafkaHeartbeat, epochs: MemberEpochs, fallback: tuple[str, ...] | None
    ) -> ConsumerHeartbeatResult:
        """Send the native heartbeat. If the group is too large for its topics, try again with ``fallback``."""
        changes = epochs.changes
        message.check()
        reply = await call.ask(message)
        assert isinstance(reply, GroupHeartbeatReply | ErrorReply)
        if reply.error and fallback is not None and BY_NUMBER[reply.error].code in _GROUP_FULL:
            return await self._send(call, replace(message, topics=self._keep_topics(fallback)), epochs, None)
        if isinstance(reply, ErrorReply) or reply.error:
            raise error_from_number(reply.error, reply.message)
        return self._result(message, reply, epochs, changes)

    def _result(
        self, message: KafkaHeartbeat, reply: GroupHeartbeatReply, epochs: MemberEpochs, changes: int
    ) -> ConsumerHeartbeatResult:
        term = self._terms.known(message.group)
        group = None if term is None else term.groups.get(message.group)
        member = None if group is None else group.members.get(message.member)
        if group is None or member is None:
            raise CorgiError("unknown-member")
        if message.epoch == JOINS:
            epochs.joined(group.epoch)
        member.epochs = epochs
        epochs.known = changes
        units = None
        if reply.assignment is not None:
            units = {(one.topic, one.partition, one.slice): one.owner_epoch for one in reply.assignment}
        assignment = epochs.next_assignment(reply.epoch, units, self._host.clock.now())
        interval_ms = _interval_ms(group, message.heartbeat_ms)
        return ConsumerHeartbeatResult(OK, "", message.member, epochs.epoch, interval_ms, assignment)


def _interval_ms(group: ConsumerGroup, configured_ms: int) -> int:
    if group.state != "rebalancing":
        return configured_ms
    return min(max(REBALANCING_INTERVAL_MS, len(group.members) * 1000 // REBALANCING_HEARTBEATS_PER_S), configured_ms)
