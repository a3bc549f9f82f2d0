"""Kafka's classic group protocol (join, sync, heartbeat, leave), tested on one group without a node."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from corgi.base.errors import BY_NUMBER
from corgi.broker.consumers.classic.group import ClassicGroup, State
from corgi.broker.consumers.classic.member import Join, Joined, Sync, Synced
from corgi.broker.consumers.protocol import (
    EMPTY_ASSIGNMENT,
    empty_assignment,
    encode_assignment,
    encode_subscription,
    partitions_assigned,
    topics_wanted,
)
from corgi.broker.consumers.records import StoredClassic, decode_record
from corgi.core.state.consumers import consumer_groups
from effort import cases

SESSION_S, REBALANCE_S, DELAY_S = 10.0, 60.0, 0.25


class Log:
    """A callback that records the response to one request, and fails on a second response."""

    def __init__(self) -> None:
        self.answers: list[Any] = []

    def __call__(self, answer: Any) -> None:
        assert not self.answers, "answered twice"
        self.answers.append(answer)

    @property
    def answer(self) -> Any:
        assert self.answers, "not answered yet"
        return self.answers[0]

    @property
    def error(self) -> str:
        return BY_NUMBER[self.answer.error].code if self.answer.error else ""


class ClassicGroupFixture:
    """A group with its stored record and a clock. ``crash`` replaces the coordinator."""

    def __init__(self, delay_s: float = 0.0) -> None:
        self.now = 100.0
        self.delay_s = delay_s
        self.names = 0
        self.stored: StoredClassic | None = None
        self.group = self._open()

    def _open(self) -> ClassicGroup:
        return ClassicGroup(self.stored, self.now, join_delay_s=self.delay_s, empty_assignment=empty_assignment)

    def crash(self) -> None:
        self.group.fail(12)
        self.group = self._open()
        self.drive()

    def save(self) -> None:
        revision, body = self.group.record()
        found = decode_record(body)
        assert isinstance(found, StoredClassic)
        self.stored = found
        self.group.saved(revision)

    def drive(self) -> None:
        self.group.expire(self.now)
        if self.group.unsaved:
            self.save()
        self.group.transferred()
        self.group.release(self.now)
        assert self.group.due_at > self.now, "an expired deadline was not cleared"

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while self.group.due_at <= end:
            self.now = max(self.now, self.group.due_at)
            self.drive()
        self.now = end

    def join(
        self, member: str = "", instance: str = "", *protocols: str, metadata: bytes = b"m", skips: bool = False,
        takes_ids: bool = False, drive: bool = True,
    ) -> Log:  # fmt: skip
        self.names += 1
        log = Log()
        said = tuple((name, metadata) for name in protocols or ("range",))
        request = Join(
            member, instance, "client", "/host", int(SESSION_S * 1000), int(REBALANCE_S * 1000), "consumer", said,
            takes_ids, skips,
        )  # fmt: skip
        self.group.join(request, f"m{self.names}", log, self.now)
        if drive:
            self.drive()
        return log

    def sync(self, member: str, generation: int, assignments: dict[str, bytes] | None = None, instance: str = "",
             protocol: str = "", *, drive: bool = True) -> Log:  # fmt: skip
        log = Log()
        self.group.sync(Sync(member, instance, generation, "", protocol, assignments or {}), log, self.now)
        if drive:
            self.drive()
        return log

    def beat(self, member: str, generation: int | None = None, instance: str = "") -> str:
        number = self.group.generation if generation is None else generation
        error = self.group.heartbeat(member, instance, number, self.now)
        return BY_NUMBER[error].code if error else ""

    def leave(self, member: str, instance: str = "") -> str:
        error = self.group.leave(member, instance, self.now)
        self.drive()
        return BY_NUMBER[error].code if error else ""

    def stable(self, count: int, *, instances: bool = False) -> list[str]:
        """Form a stable group of ``count`` members and return their IDs, the leader first."""
        first = self.join("", "i0" if instances else "")
        joined = [first]
        for number in range(1, count):
            joined.append(self.join("", f"i{number}" if instances else ""))
            for log in joined[:-1]:  # the earlier members rejoin
                self.join(log.answers[0].member, f"i{joined.index(log)}" if instances else "")
        names = [log.answer.member for log in joined]
        synced = [
            self.sync(name, self.group.generation, {one: one.encode() for one in names}, drive=False)
            for name in reversed(names)
        ]
        self.drive()
        assert [log.error for log in synced] == [""] * count
        assert self.group.state is State.STABLE
        return names


def test_stable_group_has_no_assignment_deadline() -> None:
    """Regression test: the leader's deadline for sending assignments was kept, and eventually expired."""
    world = ClassicGroupFixture()
    (name,) = world.stable(1)
    for _ in range(int(2 * REBALANCE_S / SESSION_S) + 1):
        world.wait(SESSION_S / 2)
        assert world.beat(name) == ""
        world.drive()
    assert world.group.state is State.STABLE


def test_single_member_leads_its_group() -> None:
    world = ClassicGroupFixture()
    joined = world.join().answer
    assert (joined.generation, joined.protocol, joined.leader) == (1, "range", joined.member)
    assert joined.members == ((joined.member, "", b"m"),)
    synced = world.sync(joined.member, 1, {joined.member: b"all"}).answer
    assert synced == Synced(0, "consumer", "range", b"all")
    assert world.beat(joined.member) == ""


def test_client_rejoins_with_its_assigned_member_id() -> None:
    world = ClassicGroupFixture()
    first = world.join(takes_ids=True)
    assert first.error == "member-id-required"
    assert world.join(first.answer.member, takes_ids=True).answer.generation == 1


def test_unused_member_id_expires() -> None:
    world = ClassicGroupFixture()
    given_id = world.join(takes_ids=True).answer.member
    other = world.join()
    assert not other.answers, "the group waits for the member that was given an ID"
    world.wait(SESSION_S)
    assert other.answer.generation == 1
    assert world.join(given_id, takes_ids=True).error == "unknown-member"


def test_members_that_start_together_make_one_generation() -> None:
    world = ClassicGroupFixture(delay_s=DELAY_S)
    logs = []
    for _ in range(5):
        logs.append(world.join())
        world.wait(DELAY_S / 2)
    world.wait(2 * DELAY_S)
    assert {log.answer.generation for log in logs} == {1}
    assert [len(log.answer.members) for log in logs] == [5, 0, 0, 0, 0]


def test_new_member_triggers_a_rejoin() -> None:
    world = ClassicGroupFixture()
    leader = world.stable(1)[0]
    late = world.join()
    assert not late.answers
    assert world.beat(leader) == "rebalancing"
    again = world.join(leader)
    assert (again.answer.generation, late.answer.generation) == (2, 2)
    assert again.answer.leader == late.answer.leader == leader
    assert [name for name, _, _ in again.answer.members] == [leader, late.answer.member]
    assert late.answer.members == ()


def test_followers_wait_for_the_assignment_of_the_leader() -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2)
    world.join(leader)
    assert world.join(follower).answer.generation == 3
    waiting = world.sync(follower, 3)
    assert not waiting.answers
    assert world.sync(leader, 3, {leader: b"1", follower: b"2"}).answer.assignment == b"1"
    assert waiting.answer.assignment == b"2"


def test_a_member_that_the_leader_left_out_gets_an_empty_assignment_that_decodes() -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2)
    world.join(leader)
    world.join(follower)
    waiting = world.sync(follower, 3)
    world.sync(leader, 3, {leader: b"1"})
    assert waiting.answer.assignment == EMPTY_ASSIGNMENT


def test_generation_is_announced_only_after_it_is_stored() -> None:
    world = ClassicGroupFixture()
    log = world.join(drive=False)
    world.group.release(world.now)
    assert not log.answers
    world.save()
    world.group.release(world.now)
    joined = log.answer
    synced = world.sync(joined.member, 1, {joined.member: b"a"}, drive=False)
    world.group.release(world.now)
    assert not synced.answers
    world.save()
    world.group.release(world.now)
    assert not synced.answers, "the units must be transferred before the response"
    world.group.transferred()
    world.group.release(world.now)
    assert synced.answer.assignment == b"a"


def test_member_that_misses_the_rejoin_deadline_is_removed() -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2)
    again = world.join(leader)
    for _ in range(int(REBALANCE_S)):  # the follower sends heartbeats but does not rejoin
        assert world.beat(follower) == "rebalancing"
        world.wait(1.0)
    assert again.answer.generation == 3
    assert world.beat(follower) == "unknown-member"


def test_silent_member_is_removed() -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2)
    for _ in range(12):
        world.wait(1.0)
        world.beat(leader)
    assert world.beat(follower) == "unknown-member"
    assert world.beat(leader) == "rebalancing"


def test_rebalance_does_not_wait_for_a_leaving_member() -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2)
    assert world.leave(leader) == ""
    joined = world.join(follower)
    assert (joined.answer.generation, joined.answer.leader) == (3, follower)
    assert world.leave(follower) == ""
    assert world.group.state is State.EMPTY
    assert world.stored is not None
    assert (world.stored.generation, world.stored.members) == (4, ())


def test_a_leader_that_never_assigns_loses_its_membership() -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2)
    world.join(leader)
    world.join(follower)
    waiting = world.sync(follower, 3)
    for _ in range(int(REBALANCE_S) + 1):
        world.wait(1.0)
        world.beat(leader)
    assert waiting.error == "rebalancing"
    assert world.beat(leader) == "unknown-member"


def test_the_record_of_members_with_long_names_stays_within_its_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_groups, "GROUP_BYTES_MAX", 512 * 1024)
    world = ClassicGroupFixture()
    client = "c" * 249
    for number in range(800):
        log = Log()
        request = Join("", "", client, "/host", 10_000, 60_000, "consumer", (("range", b"m" * 100),), takes_ids=False)
        world.group.join(request, f"{client[:200]}-{number:032x}", log, world.now)
    world.wait(REBALANCE_S)  # the first member is asked to rejoin, but does not
    members = dict(world.group.members)
    assert 400 < len(members) < 800, "members that do not fit in the record are refused"
    assert len(world.group.record()[1]) <= consumer_groups.GROUP_BYTES_MAX
    leader = world.group.leader
    shares = dict.fromkeys(members, b"a" * 230)
    log = world.sync(leader, world.group.generation, shares)
    assert log.error == "record-too-large"
    assert len(world.group.record()[1]) <= consumer_groups.GROUP_BYTES_MAX


def test_returning_static_member_keeps_its_assignment() -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2, instances=True)
    generation = world.group.generation
    back = world.join("", "i1")
    assert back.answer.generation == generation
    assert world.group.state is State.STABLE
    assert world.sync(back.answer.member, generation, instance="i1").answer.assignment == follower.encode()
    assert world.beat(follower, instance="i1") == "instance-fenced"
    assert world.beat(leader, instance="i0") == ""


def test_returning_static_leader_skips_assignment() -> None:
    world = ClassicGroupFixture()
    leader, _ = world.stable(2, instances=True)
    old_client = world.join("", "i0").answer
    assert (old_client.leader, old_client.members) == (leader, ())
    new_client = world.join("", "i0", skips=True).answer
    assert (new_client.leader, new_client.skip_assignment) == (new_client.member, True)
    assert len(new_client.members) == 2


def test_an_instance_leaves_by_its_own_id() -> None:
    world = ClassicGroupFixture()
    world.stable(2, instances=True)
    assert world.leave("", "i1") == ""
    assert world.leave("", "i1") == "unknown-member"
    assert len(world.group.members) == 1


def test_common_protocol_is_chosen_by_vote() -> None:
    world = ClassicGroupFixture()
    first = world.join("", "", "range", "sticky").answer.member
    late = world.join("", "", "sticky", "range")
    third = world.join("", "", "sticky", "range", "other")
    world.join(first, "", "range", "sticky")
    assert {late.answer.protocol, third.answer.protocol} == {"sticky"}
    assert world.join("", "", "other").error == "inconsistent-protocol"


def test_a_leader_that_joins_again_always_makes_a_new_generation() -> None:
    world = ClassicGroupFixture()
    leader = world.stable(1)[0]
    assert world.join(leader).answer.generation == 2


def test_unchanged_follower_gets_the_current_generation() -> None:
    world = ClassicGroupFixture()
    _, follower = world.stable(2)
    assert world.join(follower).answer.generation == 2
    assert not world.join(follower, metadata=b"news").answers


@pytest.mark.parametrize("state", ["stable", "assigning"])
def test_new_coordinator_resumes_from_the_record(state: str) -> None:
    world = ClassicGroupFixture()
    leader, follower = world.stable(2)
    generation = world.group.generation
    if state == "assigning":
        world.join(leader)
        world.join(follower)
        generation += 1
    world.crash()
    assert world.beat(leader) == world.beat(follower) == ""
    waiting = world.sync(follower, generation)
    world.sync(leader, generation, {leader: b"x", follower: follower.encode()})
    assert waiting.answer.assignment == follower.encode()
    assert world.group.generation == generation


def test_commits_need_a_current_member_or_an_empty_group() -> None:
    world = ClassicGroupFixture()
    assert world.group.may_commit("", "", -1, world.now) == 0
    member = world.stable(1)[0]
    assert world.group.may_commit(member, "", 1, world.now) == 0
    codes = [
        BY_NUMBER[world.group.may_commit(*who, world.now)].code
        for who in (("", "", -1), ("nobody", "", 1), (member, "", 0))
    ]
    assert codes == ["unknown-member", "unknown-member", "generation-over"]
    late = world.join()
    assert world.group.may_commit(member, "", 1, world.now) == 0, "a member may commit before it rejoins"
    world.join(member)
    assert BY_NUMBER[world.group.may_commit(member, "", 2, world.now)].code == "rebalancing"
    assert world.group.may_commit("", "", -1, world.now, in_transaction=True) == 0
    assert late.answer.generation == 2


def test_malformed_consumer_metadata_is_tolerated() -> None:
    assert topics_wanted(encode_subscription(["a", "é"])) == ("a", "é")
    given_ = (("a", 0), ("a", 2), ("b", 1))
    assert partitions_assigned(encode_assignment(given_)) == given_
    assert partitions_assigned(EMPTY_ASSIGNMENT) == ()
    for junk in (b"", b"\0", b"\0\0\x7f\xff\xff\xff", encode_assignment(given_)[:-9], b"\0\0\0\0\0\1\0\1\xff"):
        assert partitions_assigned(junk) in ((), given_)
        topics_wanted(junk)


class Clients:
    """Members that follow a generated list of steps, valid or not."""

    def __init__(self, world: ClassicGroupFixture) -> None:
        self.world = world
        self.names: list[str] = [""]
        self.joins: list[Log] = []
        self.syncs: list[Log] = []
        self.generations: dict[int, set[tuple[str, str]]] = {}
        self.instances: dict[str, str] = {}  # a process may replace another with the same instance ID

    def look(self) -> None:
        for log in self.joins:
            for joined in log.answers:
                assert isinstance(joined, Joined)
                if joined.member and joined.member not in self.names:
                    self.names.append(joined.member)
                if not joined.error:
                    views = self.generations.setdefault(joined.generation, set())
                    views.add((joined.protocol, self.instances.get(joined.leader, joined.leader)))
                    assert not joined.members or joined.member == joined.leader

    def step(self, kind: str, who: int, what: int) -> None:
        world, name = self.world, self.names[who % len(self.names)]
        drive = bool(what % 3)
        if kind == "join":
            protocols = (("range",), ("range", "sticky"), ("sticky", "range"))[what % 3]
            self.joins.append(
                world.join(name, "", *protocols, metadata=bytes([what % 2]), takes_ids=what % 2 == 0, drive=drive)
            )
        elif kind == "static":
            instance = f"i{who % 2}"
            self.joins.append(world.join("", instance, "range", skips=what % 2 == 0, drive=drive))
            self.instances[f"m{world.names}"] = instance
        elif kind == "sync":
            generation = world.group.generation - (what % 4 == 0)
            self.syncs.append(world.sync(name, generation, {name: b"x"}, drive=drive))
        elif kind == "beat":
            world.beat(name)
        elif kind == "leave":
            world.leave(name, f"i{who % 2}" if what % 2 and not name else "")
        elif kind == "crash":
            world.crash()
        elif kind == "save":
            world.drive()
        else:
            world.wait(what)
        self.look()


STEPS: Callable[[], Any] = lambda: st.lists(  # noqa: E731
    st.tuples(
        st.sampled_from(["join", "join", "sync", "sync", "static", "beat", "leave", "crash", "save", "wait"]),
        st.integers(0, 6),
        st.integers(0, 11),
    ),
    max_size=60,
)


REJOINED_WITHOUT_INSTANCE = [
    ("join", 0, 2), ("join", 1, 0), ("static", 0, 0), ("wait", 0, 1), ("join", 2, 0), ("leave", 0, 1), ("static", 0, 0),
]  # fmt: skip


@pytest.mark.long
@settings(max_examples=cases(200))
@given(STEPS())
@example(REJOINED_WITHOUT_INSTANCE)
def test_members_agree_on_the_leader_and_all_get_replies(
    steps: list[tuple[str, int, int]],
) -> None:
    world = ClassicGroupFixture(delay_s=DELAY_S)
    clients = Clients(world)
    for step in steps:
        clients.step(*step)
    world.drive()
    world.wait(1_000.0)
    assert all(log.answers for log in (*clients.joins, *clients.syncs)), "a request was never answered"
    assert world.group.state is State.EMPTY, "all sessions have expired"
    clients.look()
    assert all(len(views) == 1 for views in clients.generations.values()), clients.generations
