"""Who is in the share groups that this node coordinates (KIP-932), and which partitions they fetch from.

Messages are given out where the partitions are led, so members need to know only which those are: each gets all
partitions of its topics, and whoever has time takes the next message. Nothing of it is stored. A new coordinator knows
nobody, and members join it anew while they go on fetching.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import NamedTuple

from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import BY_CODE, OK, CorgiError
from corgi.base.ids import GROUPS, GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.questions import SHARES, ShareRecord
from corgi.broker.consumers.records import StoredShare, encode_record, kept_in
from corgi.broker.consumers.terms import SUBMIT_TIMEOUT_S, Term, Terms
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.questions import Questions, Told
from corgi.broker.service.recent import Recent
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.share_settings import ShareSettings, check_setting, settings_of
from corgi.state.commands import guard_group_at
from corgi.state.consumer_groups import ABSENT, encode_group
from corgi.state.outcomes import Outcome

SESSION_S = 45.0
INTERVAL_MS = 5_000  # between signs of life
MEMBERS_MAX = 1_000
GROUPS_MAX = 10_000  # with members, at one node
TOPICS_MAX = 1_000
NAME_MAX = 249
LOOK_S = 1.0
SETTINGS_S = 1.0  # after which they are asked for again, where their Paxos group lies elsewhere
DEFAULTS = ShareSettings()
INVALID_ARGUMENT = BY_CODE["invalid-argument"].number
INCONSISTENT_PROTOCOL = BY_CODE["inconsistent-protocol"].number

Stored = Mapping[str, Mapping[str, str]]  # by group, and by Kafka's names
Assignment = tuple[tuple[TopicId, int], ...]  # topic, number of its partitions


class Beat(NamedTuple):
    """A sign of life. ``epoch``: 0 joins, -1 leaves; ``topics``: None if they are those of before."""

    member: str
    epoch: int
    topics: Sequence[str] | None
    client: str
    host: str


class Heard(NamedTuple):
    """``assignment``: None if it is that of before."""

    error: int
    text: str = ""
    epoch: int = 0
    assignment: Assignment | None = None


class ShareMember:
    __slots__ = ("assignment", "client", "epoch", "heard_at", "host", "name", "topics")

    def __init__(self, name: str) -> None:
        self.name = name
        self.client = self.host = ""
        self.topics: tuple[str, ...] = ()
        self.epoch = 0
        self.assignment: Assignment = ()
        self.heard_at = 0.0


class ShareGroup:
    __slots__ = ("epoch", "members", "name", "term")

    def __init__(self, name: str, term: Term) -> None:
        self.name = name
        self.term = term
        self.epoch = 0
        self.members: dict[str, ShareMember] = {}


class ShareGroups(Service):
    """See the module."""

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, questions: Questions, terms: Terms, classic: ClassicGroups
    ) -> None:
        self._host = host
        self._router = router
        self._classic = classic
        self._questions = questions
        self._settings: Recent[str, tuple[int, ShareSettings]] = Recent(host.clock, inf)  # and of which version
        self._asked: Recent[str, bool] = Recent(host.clock, SETTINGS_S)
        self._groups: dict[str, ShareGroup] = {}
        self._look_at = 0.0
        terms.when_ended.append(self._ended)

    def heartbeat(self, client: ClientSession, name: str, beat: Beat, done: Callable[[Heard], None]) -> None:
        """``done`` hears what the coordinator says; errors are numbers of Corgi's."""

        def go(term: Term) -> None:
            done(self._beat(term, name, beat))

        self._classic.at(client, name, go, lambda error: done(Heard(error)))

    def settings(self, name: str) -> ShareSettings:
        """What is set for a group, as far as this node knows; ``learn`` comes first."""
        home = self._host.groups[self.home(name)]
        known = self._settings.get(name)
        if not home.held:
            if not self._asked.get(name):
                self.learn(name, lambda _: None)
        elif known is None or known[0] != home.machine.consumer_groups.version(name):
            return self._keep(name, next(iter(SHARES.rows(home, [name]))))
        return DEFAULTS if known is None else known[1]

    def learn(self, name: str, then: Callable[[int], None]) -> None:
        """Call ``then`` when ``settings`` can tell of this group, or with the error number of why it cannot."""
        if self._host.groups[self.home(name)].held:
            self.settings(name)  # kept, in case the Paxos group moves
            then(OK)
            return

        def told(error: int, record: ShareRecord | None) -> None:
            if not error:
                self._keep(name, record)
            then(error)

        self._asked.put(name, True)
        self._questions.ask_one(SHARES, self.home(name), [name], SUBMIT_TIMEOUT_S, told, current=False)

    def _keep(self, name: str, record: ShareRecord | None) -> ShareSettings:
        known = (ABSENT, DEFAULTS) if record is None else (record.version, settings_of(record.settings or {}))
        self._settings.put(name, known)
        return known[1]

    def ask_stored(
        self, client: ClientSession | None, names: Iterable[str], then: Callable[[int, Stored], None]
    ) -> None:
        """Tell an error number or 0, and what was set for these groups. Raises CorgiError "overloaded"."""
        asked: dict[GroupId, list[str]] = {}
        for name in names:
            asked.setdefault(self.home(name), []).append(name)

        def told(found: Told[ShareRecord]) -> None:
            then(found.error, {one.name: one.settings for one in found.all() if one.settings})

        self._questions.ask(client, SHARES, asked, SUBMIT_TIMEOUT_S, told)

    def configure(self, name: str, changes: Mapping[str, str | None], done: Callable[[int, str], None]) -> None:
        """Set these, on any node; None sets back to the default. ``done`` hears an error number and what was wrong."""
        if not 1 <= len(name) <= NAME_MAX:
            done(INVALID_ARGUMENT, f"a group is named by 1 to {NAME_MAX} characters")
            return
        home = self.home(name)

        def current(error: int, kept: ShareRecord | None) -> None:
            if error:
                done(error, "")
                return
            before = {} if kept is None else kept.settings
            if before is None:
                done(INCONSISTENT_PROTOCOL, f"{name!r} is no share group")
                return
            settings = {**before, **changes}
            try:
                stored = {key: check_setting(key, value) for key, value in settings.items() if value is not None}
            except CorgiError as refused:
                done(refused.kind.number, refused.message)
                return
            batch = encode_group(name, encode_record(StoredShare(stored)), self._host.wall_ms())
            guard = guard_group_at(name, ABSENT if kept is None else kept.version)
            body = encode_data([(GROUPS, int(home), batch)], [guard])
            self._host.submit(home, CommandKind.DATA, body, written, timeout_s=SUBMIT_TIMEOUT_S)

        def written(outcome: Outcome) -> None:
            done(outcome.error, outcome.detail)

        self._questions.ask_one(SHARES, home, [name], SUBMIT_TIMEOUT_S, current)

    def home(self, name: str) -> GroupId:
        """The Paxos group that keeps what is set."""
        return kept_in(name, self._host.options.groups)

    def find(self, name: str) -> ShareGroup | None:
        """The group, if it has members."""
        return self._groups.get(name)

    def groups(self) -> Iterable[ShareGroup]:
        """All that have members."""
        return self._groups.values()

    def _beat(self, term: Term, name: str, beat: Beat) -> Heard:
        group = self._groups.get(name)
        member = None if group is None else group.members.get(beat.member)
        if beat.epoch < 0:
            if group is not None and member is not None:
                self._drop(group, member)
            return Heard(OK, epoch=-1)
        if beat.epoch == 0:
            group = self._joined(term, name, beat)
            member = group.members[beat.member]
        if group is None or member is None:
            raise CorgiError("unknown-member", f"{beat.member!r} is no member of {name!r}")
        if beat.epoch > member.epoch:
            raise CorgiError("generation-over", f"the member is in epoch {member.epoch}, not {beat.epoch}")
        member.heard_at = self._host.clock.now()
        if beat.topics is not None:
            if len(beat.topics) > TOPICS_MAX:
                raise CorgiError("invalid-argument", f"a member names at most {TOPICS_MAX} topics")
            member.topics = tuple(sorted(set(beat.topics)))
        assignment = self._assignment(member)
        if assignment != member.assignment:
            member.assignment = assignment
            group.epoch += 1
            member.epoch = group.epoch
        told = None if beat.epoch == member.epoch else assignment
        return Heard(OK, epoch=member.epoch, assignment=told)

    def _joined(self, term: Term, name: str, beat: Beat) -> ShareGroup:
        if not 1 <= len(beat.member) <= NAME_MAX:
            raise CorgiError("invalid-argument", f"a member is named by 1 to {NAME_MAX} characters")
        group = self._groups.get(name)
        if group is None:
            classic, native = self._classic.find(term, name), term.groups.get(name)
            if (classic is not None and classic.occupied) or (native is not None and native.members):
                raise CorgiError("inconsistent-protocol", f"{name!r} has members that are assigned partitions")
            if len(self._groups) >= GROUPS_MAX:
                raise CorgiError("overloaded", f"a node coordinates at most {GROUPS_MAX} share groups with members")
            group = self._groups[name] = ShareGroup(name, term)
        if beat.member not in group.members and len(group.members) >= MEMBERS_MAX:
            raise CorgiError("overloaded", f"a share group has at most {MEMBERS_MAX} members")
        member = group.members[beat.member] = ShareMember(beat.member)
        member.client, member.host = beat.client, beat.host
        group.epoch += 1
        member.epoch = group.epoch
        return group

    def _assignment(self, member: ShareMember) -> Assignment:
        by_name = self._router.topics.by_name
        topics = [by_name[name] for name in member.topics if name in by_name]
        return tuple([(TopicId(topic.topic), topic.partitions) for topic in topics])

    def _drop(self, group: ShareGroup, member: ShareMember) -> None:
        del group.members[member.name]
        group.epoch += 1
        if not group.members:
            self._groups.pop(group.name, None)

    def _ended(self, term: Term) -> None:
        for name in [name for name, group in self._groups.items() if group.term is term]:
            del self._groups[name]

    def advance(self, now: float) -> None:
        if now < self._look_at or not self._groups:
            return
        self._look_at = now + LOOK_S
        for group in list(self._groups.values()):
            for member in [one for one in group.members.values() if now - one.heard_at > SESSION_S]:
                self._drop(group, member)

    def next_deadline(self) -> float | None:
        return self._look_at if self._groups else None
