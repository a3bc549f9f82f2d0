"""Membership of the share groups that this node coordinates (KIP-932).

Partition leaders deliver the messages, so members only need to know which partitions to fetch from. Every member is
assigned all partitions of its topics. Members rejoin a new coordinator, and keep fetching in the meantime. Only their
identities are stored (``share_rosters``).

Invariant: under one group name, no topic has both share members and members that own partitions. Their progress is
separate, so both would get every message. The member that subscribes second is refused, and removed if it had joined.
"""

from collections.abc import Iterable, Sequence
from math import inf
from typing import NamedTuple, override

from corgi.base.errors import OK, CorgiError
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.group_configs import GroupConfigs
from corgi.broker.consumers.share_rosters import ShareRosters
from corgi.broker.consumers.terms import Records, Term, Terms
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import NoClient
from corgi.broker.service.waits import failure_of

DEFAULT_INTERVAL_MS = 5_000
MEMBERS_MAX = 1_000
GROUPS_MAX = 10_000  # with members, per node
TOPICS_MAX = 10_000
NAME_MAX = 249
EXPIRY_CHECK_S = 1.0

Assignment = tuple[tuple[TopicId, int], ...]  # topic and its number of partitions


class ShareHeartbeat(NamedTuple):
    """``epoch`` is 0 to join and -1 to leave. ``topics`` is None if the subscription is unchanged."""

    member: str
    epoch: int
    topics: Sequence[str] | None
    client: str
    host: str


class ShareHeartbeatResult(NamedTuple):
    """``assignment`` is None if it is unchanged."""

    error: int
    text: str = ""
    epoch: int = 0
    assignment: Assignment | None = None
    interval_ms: int = DEFAULT_INTERVAL_MS


class ShareMember:
    __slots__ = ("assigned_at", "assignment", "client", "epoch", "heard_at", "host", "name", "topics")

    def __init__(self, name: str) -> None:
        self.name = name
        self.client = self.host = ""
        self.topics: tuple[str, ...] = ()
        self.epoch = 0
        self.assignment: Assignment = ()
        self.assigned_at = -inf
        self.heard_at = 0.0


class ShareGroup:
    __slots__ = ("epoch", "members", "name", "term")

    def __init__(self, name: str, term: Term) -> None:
        self.name = name
        self.term = term
        self.epoch = 0
        self.members: dict[str, ShareMember] = {}


class ShareGroups(Service):
    """Handles share group heartbeats and expires silent members."""

    def __init__(self, host: ServiceHost, terms: Terms, configs: GroupConfigs) -> None:
        self._host = host
        self._terms = terms
        self._configs = configs
        self._groups: dict[str, ShareGroup] = {}
        self._check_at = 0.0
        self._rosters = ShareRosters(host, terms, configs)
        terms.when_begun.append(self._term_begun)
        terms.when_ended.append(self._term_ended)

    async def heartbeat(self, client: ClientSession, name: str, request: ShareHeartbeat) -> ShareHeartbeatResult:
        """Return the coordinator's answer. Raises CorgiError for a refusal, or on another node."""
        term = await self._terms.attend(name, client)
        subscribes = request.epoch >= 0 and request.topics
        if subscribes and (common := term.subscribed_topics(name).intersection(request.topics or ())):
            self._remove(name, request.member)
            await failure_of(self._rosters.save(name))
            raise _conflict(name, min(common), "members that own partitions")
        result = self._heartbeat(term, name, request)
        if request.epoch <= 0:
            failure = await failure_of(self._rosters.save(name))
            if failure is not None and request.epoch == 0:
                code = failure.code if failure.code == "disk-full" else "not-leader"  # clients retry both
                raise CorgiError(code, f"the member could not be stored: {failure.message}")
        return result

    def conflict(self, term: Term, name: str, topics: Iterable[str]) -> CorgiError | None:
        """Return the refusal for a native, KIP-848 or classic member that subscribes to a topic of share members.

        Raises "unsettled" while that is unknown, because rosters do not store subscriptions.
        """
        if not self.has_members(name):
            return None
        added = set(topics) - term.subscribed_topics(name)
        group = self._groups.get(name)
        for member in () if group is None else group.members.values():
            if common := added.intersection(member.topics):
                return _conflict(name, min(common), "Kafka share consumers")
        if added and self._rosters.awaits_members(name):
            raise CorgiError("unsettled", f"the share consumers of {name!r} have not found their new coordinator yet")
        return None

    def check_empty(self, name: str) -> None:
        """Raise "group-not-empty" if the group has members. Only in a begun term."""
        if self.has_members(name):
            hint = "stop them; one that has died counts until its session timeout, which a new coordinator starts again"
            raise CorgiError("group-not-empty", f"the share group {name!r} has members", hint=hint)

    def has_members(self, name: str) -> bool:
        """Return whether the group has members, even if they have not rejoined. Only in a begun term."""
        return self.member_count(name) > 0

    def member_count(self, name: str) -> int:
        """Return the number of members that ``has_members`` counts."""
        return self._rosters.size(name)

    async def confirm_empty(self, name: str) -> None:
        """Like ``check_empty``, on any node, after a reset. Raises "not-leader" if only the coordinator knows."""
        self.check_empty(name)
        if await self._configs.has_roster(name) or self._terms.has_open_reset(name):
            await self._terms.attend_after_resets(name, NoClient())
        self.check_empty(name)

    def find(self, name: str) -> ShareGroup | None:
        """Return the group if it has members."""
        return self._groups.get(name)

    def groups(self) -> Iterable[ShareGroup]:
        """Return all groups that have members."""
        return self._groups.values()

    def _heartbeat(self, term: Term, name: str, request: ShareHeartbeat) -> ShareHeartbeatResult:
        group = self._groups.get(name)
        member = None if group is None else group.members.get(request.member)
        if request.epoch < 0:
            self._remove(name, request.member)
            return ShareHeartbeatResult(OK, epoch=-1)
        if request.topics is not None and len(request.topics) > TOPICS_MAX:
            raise CorgiError("invalid-argument", f"a member may subscribe to at most {TOPICS_MAX} topics")
        if request.epoch == 0:
            group = self._join(term, name, request)
            member = group.members[request.member]
        if group is None or member is None:
            raise CorgiError("unknown-member", f"{request.member!r} is not a member of {name!r}")
        if request.epoch > member.epoch:
            raise CorgiError("generation-over", f"the member's epoch is {member.epoch}, not {request.epoch}")
        now = member.heard_at = self._host.clock.now()
        if request.topics is not None:
            member.topics = tuple(sorted(set(request.topics)))
        timing = self._configs.share_settings(name).timing
        assignment = self._assignment(member)
        if assignment != member.assignment and now >= member.assigned_at + timing.assignment_interval_ms / 1000:
            member.assignment, member.assigned_at = assignment, now
            group.epoch += 1
            member.epoch = group.epoch
        changed = None if request.epoch == member.epoch else member.assignment
        return ShareHeartbeatResult(OK, "", member.epoch, changed, timing.heartbeat_ms)

    def _join(self, term: Term, name: str, request: ShareHeartbeat) -> ShareGroup:
        if not 1 <= len(request.member) <= NAME_MAX:
            raise CorgiError("invalid-argument", f"a member id must have 1 to {NAME_MAX} characters")
        if self._rosters.size(name) >= MEMBERS_MAX and not self._rosters.has(name, request.member):
            raise CorgiError("too-many-members", f"a share group may have at most {MEMBERS_MAX} members")
        group = self._groups.get(name)
        if group is None:
            if len(self._groups) >= GROUPS_MAX:
                text = f"a node coordinates at most {GROUPS_MAX} share groups with members"
                raise CorgiError("too-many-groups", text)
            group = self._groups[name] = ShareGroup(name, term)
            self.wake()
        self._rosters.add(term, name, request.member)
        member = group.members[request.member] = ShareMember(request.member)
        member.client, member.host = request.client, request.host
        group.epoch += 1
        member.epoch = group.epoch
        return group

    def _assignment(self, member: ShareMember) -> Assignment:
        by_name = self._host.meta.topics.by_name
        topics = [by_name[name] for name in member.topics if name in by_name]
        return tuple([(TopicId(topic.topic), topic.partitions) for topic in topics])

    def _remove(self, name: str, member: str) -> None:
        self._rosters.remove(name, member)  # it may have joined only an earlier coordinator
        group = self._groups.get(name)
        if group is None or group.members.pop(member, None) is None:
            return
        group.epoch += 1
        if not group.members:
            self._groups.pop(group.name, None)

    def _term_begun(self, term: Term, records: Records) -> None:
        self._rosters.load(term, records)
        if self._rosters:
            self.wake()

    def _term_ended(self, term: Term) -> None:
        self._rosters.drop(term)
        for name in [name for name, group in self._groups.items() if group.term is term]:
            del self._groups[name]

    @override
    def advance(self, now: float) -> None:
        if now < self._check_at or not self._rosters:
            return
        self._check_at = now + EXPIRY_CHECK_S
        for group in list(self._groups.values()):
            session_s = self._configs.share_settings(group.name).timing.session_ms / 1000
            for member in [one for one in group.members.values() if now - one.heard_at > session_s]:
                self._remove(group.name, member.name)
        self._rosters.advance(now)

    @override
    def next_deadline(self) -> float | None:
        return self._check_at if self._rosters else None


def _conflict(name: str, topic: str, others: str) -> CorgiError:
    """The message has the remedy, as hints are not sent."""
    return CorgiError(
        "inconsistent-protocol",
        f"the group {name!r} already reads {topic!r} with {others}, so every message would be handled twice; "
        "stop them first, or use another group name",
    )
