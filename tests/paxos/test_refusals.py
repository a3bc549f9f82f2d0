"""A replica's handling of malformed, stale and repeated messages, and of attempts that time out."""

from collections.abc import Callable
from typing import Any

import pytest

from corgi.base.cluster.command import Buffer, encode_value
from corgi.base.cluster.incarnation import EARLIER_RELEASE, UPGRADED, FoundingState, Incarnation
from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, make_ballot
from corgi.base.ports import LogRecord, RecordKind
from corgi.core.paxos.acceptor import UNREADABLE
from corgi.core.paxos.founding import Founding
from corgi.core.paxos.messages import Accept, Accepted, Commit, Handover, LeaderLives, Learned, Prepare, Promise, Refuse
from corgi.core.paxos.proposer import CHANGE_TIMEOUT_S, HANDOVER_TIMEOUT_S, PREPARE_RETRY_S, RENEWAL_S
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.replica import Replica
from idle_links import IdleLinks

GROUP = GroupId(0)
ME, SECOND, THIRD = NodeId(1), NodeId(2), NodeId(3)
VALUE, OTHER_VALUE = encode_value(1, []), encode_value(2, [])
LOW, HIGH = make_ballot(5, SECOND), make_ballot(9, THIRD)
NOTHING = memoryview(b"")


class Host(IdleLinks):
    """The host of one replica of three. It records the effects, and answers every other question with None."""

    def __init__(self) -> None:
        self.time = 100.0
        self.spares: set[NodeId] = set()
        self.active: set[GroupId] = set()
        self.hedges: dict[GroupId, float] = {}
        self.spared_bytes = 1000
        self.sent: list[tuple[NodeId, Any]] = []
        self.unsynced: list[LogRecord] = []
        self.values: dict[Slot, bytes] = {}
        self.notes: list[tuple[str, str]] = []
        self.replica = Replica(GROUP, ME, Members([ME, SECOND, THIRD]), self)

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None

    def now(self) -> float:
        return self.time

    def jitter(self) -> float:
        return 0.0

    round_s = jitter

    def linked(self, _: object) -> bool:
        return True

    may_lead = may_learn = linked

    def send(self, peer: NodeId, message: Any, _: Buffer = b"") -> None:
        self.sent.append((peer, message))

    send_accept = send

    def persist(self, record: LogRecord) -> None:
        self.unsynced.append(record)

    def chosen(self, _: GroupId, slot: Slot, value: Buffer) -> None:
        self.values[slot] = bytes(value)

    def in_memory(self, _: GroupId, slot: Slot) -> bytes | None:
        return self.values.get(slot)

    def readable(self, _: GroupId) -> Slot:
        return Slot(-1)

    def epoch_value(self, *_: object) -> bytes:
        return VALUE

    noop_value = epoch_value

    def successors(self, _: GroupId) -> list[NodeId]:
        return [SECOND]

    def note(self, name: str, _: GroupId, detail: str = "") -> None:
        self.notes.append((name, detail))

    def sync(self) -> None:
        records, self.unsynced = self.unsynced, []
        for record in records:
            self.replica.durable(record)

    def wait(self, seconds: float) -> None:
        self.time += seconds
        self.replica.tick(self.time)

    def stand(self) -> Ballot:
        """Become a candidate whose own promise is durable."""
        self.replica.proposer.prepare(forced=True)
        self.sync()
        return self.replica.acceptor.promised

    def lead(self) -> Ballot:
        """Become the leader, with slot 1 chosen."""
        ballot = self.stand()
        self.replica.on_promise(SECOND, Promise(GROUP, ballot, Slot(0), (), 0, True), NOTHING)
        self.choose(ballot, Slot(1))
        assert self.replica.leading
        return ballot

    def choose(self, ballot: Ballot, slot: Slot) -> None:
        self.sync()
        self.replica.on_accepted(SECOND, Accepted(GROUP, ballot, slot))

    def messages(self, kind: type) -> list[tuple[NodeId, Any]]:
        return [(peer, message) for peer, message in self.sent if isinstance(message, kind)]

    def state(self) -> tuple[object, ...]:
        """Return everything that a refused message must leave unchanged."""
        replica = self.replica
        consensus = replica.role, replica.leader, replica.prefix, replica.acceptor.promised
        return (*consensus, dict(replica.acceptor.votes), dict(self.values), list(self.unsynced), list(self.sent))


@pytest.fixture
def host() -> Host:
    return Host()


def test_a_truncated_promise_is_refused_and_its_repetition_counts(host: Host) -> None:
    host.replica.proposer.saw(LOW)
    promise = Promise(GROUP, host.stand(), Slot(0), ((Slot(1), LOW, len(OTHER_VALUE)),), 0, True)
    before = host.state()
    with pytest.raises(CorgiError) as raised:
        host.replica.on_promise(SECOND, promise, memoryview(OTHER_VALUE[:-1]))
    assert (raised.value.code, host.state()) == ("malformed-frame", before)
    host.replica.on_promise(SECOND, promise, memoryview(OTHER_VALUE))
    assert host.replica.acceptor.votes[Slot(1)].value == OTHER_VALUE


@pytest.mark.parametrize("payload", [VALUE[:-1], VALUE + b"\0"])
def test_learned_values_of_the_wrong_length_are_refused(host: Host, payload: bytes) -> None:
    before = host.state()
    with pytest.raises(CorgiError) as raised:
        host.replica.on_learned(SECOND, Learned(GROUP, Slot(1), (len(VALUE),), Slot(1)), memoryview(payload))
    assert (raised.value.code, host.state()) == ("malformed-frame", before)


def test_choosing_a_slot_out_of_order_breaks_an_invariant(host: Host) -> None:
    before = host.state()
    with pytest.raises(InvariantError, match="slot 2 chosen after 0"):
        host.replica.learner.choose(Slot(2), VALUE)
    assert host.state() == before


def test_a_log_that_lacks_a_chosen_value_is_damaged(host: Host) -> None:
    before = host.state()
    with pytest.raises(CorgiError, match="the value of slot 1 is missing") as raised:
        host.replica.recover(LogRecord(RecordKind.ACCEPT, GROUP, LOW, Slot(2), Slot(1), VALUE))
    assert (raised.value.code, host.state()) == ("log-damaged", before)


@pytest.mark.parametrize("is_cached", [True, False])
def test_a_chosen_slot_gets_no_vote_for_another_value(host: Host, is_cached: bool) -> None:
    host.replica.on_accept(SECOND, Accept(GROUP, LOW, Slot(1), Slot(0)), VALUE)
    host.replica.on_commit(SECOND, Commit(GROUP, LOW, Slot(1)))
    host.sync()
    assert host.values == {1: VALUE}
    if not is_cached:
        host.values.clear()
    before = host.state()
    host.replica.on_accept(SECOND, Accept(GROUP, LOW, Slot(1), Slot(0)), OTHER_VALUE)
    assert host.state() == before


def test_a_repeated_prepare_is_answered_only_once_the_promise_is_durable(host: Host) -> None:
    for _ in range(2):
        host.replica.on_prepare(SECOND, Prepare(GROUP, LOW, Slot(1)))
    assert (len(host.unsynced), host.sent) == (1, [])
    host.sync()
    host.replica.on_prepare(SECOND, Prepare(GROUP, LOW, Slot(1)))
    assert (len(host.messages(Promise)), host.unsynced) == (2, [])


def promise_a_vote(host: Host) -> Prepare:
    """Send a Promise with a value, which takes time to transfer."""
    host.replica.on_accept(SECOND, Accept(GROUP, LOW, Slot(1), Slot(0)), VALUE)
    prepare = Prepare(GROUP, make_ballot(6, SECOND), Slot(1))
    host.replica.on_prepare(SECOND, prepare)
    host.sync()
    assert len(host.messages(Promise)) == 1
    return prepare


def test_a_promise_is_not_queued_behind_an_earlier_one(host: Host) -> None:
    host.small_bytes = 1
    promise_a_vote(host)
    host.busy = {SECOND}
    host.replica.on_prepare(SECOND, Prepare(GROUP, make_ballot(7, SECOND), Slot(1)))
    host.sync()
    assert len(host.messages(Promise)) == 1
    host.busy = set()
    host.time += 1
    host.replica.on_prepare(SECOND, Prepare(GROUP, make_ballot(7, SECOND), Slot(1)))
    assert len(host.messages(Promise)) == 2


def test_a_rival_waits_while_a_promise_is_in_transit(host: Host) -> None:
    promise_a_vote(host)
    before = host.state()
    host.replica.on_prepare(THIRD, Prepare(GROUP, HIGH, Slot(1)))
    assert host.state() == before
    host.time += 1
    host.replica.on_prepare(THIRD, Prepare(GROUP, HIGH, Slot(1)))
    assert host.replica.acceptor.promised == HIGH


def test_a_candidate_does_not_lead_over_an_unreadable_vote(host: Host) -> None:
    host.replica.proposer.saw(LOW)
    ballot = host.stand()
    before = host.state()
    for _ in range(2):
        host.replica.on_promise(
            SECOND, Promise(GROUP, ballot, Slot(0), ((Slot(1), LOW, UNREADABLE),), 0, True), NOTHING
        )
    assert host.state() == before
    notes = [detail for name, detail in host.notes if name == "vote-unreadable"]
    assert notes == ["slot 1: the votes in ballot 5.2 are damaged"]


def test_an_unreadable_vote_is_reported_until_its_slot_is_chosen(host: Host) -> None:
    proposer = host.replica.proposer
    proposer.saw(LOW)
    ballot = host.stand()
    assert not proposer.awaits_unreadable_vote
    host.replica.on_promise(SECOND, Promise(GROUP, ballot, Slot(0), ((Slot(1), LOW, UNREADABLE),), 0, True), NOTHING)
    proposer.step_down("the attempt has timed out")
    assert proposer.awaits_unreadable_vote
    host.replica.learner.choose(Slot(1), host.noop_value())
    assert not proposer.awaits_unreadable_vote


def test_a_candidate_ignores_the_refusal_of_a_node_that_lags(host: Host) -> None:
    host.lead()
    ballot = host.stand()
    before = host.state()
    host.replica.on_refuse(THIRD, Refuse(GROUP, ballot, Ballot(0), Slot(0)))
    assert host.state() == before
    host.replica.on_refuse(THIRD, Refuse(GROUP, ballot, HIGH, Slot(0)))
    assert host.replica.role == "follower"


@pytest.mark.parametrize(("round_", "promises"), [(4, False), (5, False), (6, True)])
def test_an_acceptor_with_lost_votes_promises_only_above_its_floor(host: Host, round_: int, promises: bool) -> None:
    acceptor = host.replica.acceptor
    acceptor.voting = False
    acceptor.lossy = 1
    acceptor.floor = LOW
    ballot = make_ballot(round_, SECOND)
    host.replica.on_prepare(SECOND, Prepare(GROUP, ballot, Slot(1), forced=True))
    assert (acceptor.promised == ballot) is promises


def test_a_prepare_asks_only_for_unchosen_slots(host: Host) -> None:
    host.lead()
    host.stand()
    assert host.messages(Prepare)[-1][1].first == host.replica.prefix + 1 == 2


def test_an_unanswered_prepare_is_repeated_at_growing_intervals(host: Host) -> None:
    host.stand()
    sent = []
    for _ in range(6):
        host.wait(1.01 * PREPARE_RETRY_S)
        sent.append(sum(peer == SECOND for peer, _ in host.messages(Prepare)))
    assert sent == [2, 2, 3, 3, 3, 4]


def test_a_forced_candidate_gets_a_grace_period(host: Host) -> None:
    host.has_all_heartbeats = lambda: True
    host.replica.on_prepare(THIRD, Prepare(GROUP, HIGH, Slot(1), forced=True))
    host.sync()
    for _ in range(19):
        host.wait(RENEWAL_S / 20)
    assert host.replica.acceptor.promised == HIGH
    for _ in range(19):
        host.wait(RENEWAL_S / 20)
    assert host.replica.acceptor.promised > HIGH


def test_a_declined_prepare_of_an_earlier_ballot_is_ignored(host: Host) -> None:
    earlier = host.stand()
    host.stand()
    before = host.state()
    host.replica.on_leader_lives(SECOND, LeaderLives(GROUP, earlier, LOW, Slot(4)))
    assert host.state() == before


@pytest.mark.parametrize("start", [Host.lead, Host.stand])
def test_an_accept_of_a_higher_ballot_ends_the_own_ballot(host: Host, start: Callable[[Host], Ballot]) -> None:
    start(host)
    host.replica.on_accept(THIRD, Accept(GROUP, HIGH, Slot(2), Slot(0)), VALUE)
    assert (host.replica.role, host.replica.leader) == ("follower", THIRD)


@pytest.mark.parametrize("lives", [True, False])
def test_a_heartbeat_with_a_higher_ballot_deposes_the_leader(host: Host, lives: bool) -> None:
    host.lead()
    host.replica.on_heartbeat_entry(SECOND, HIGH, Slot(1), lives=lives)
    assert (host.replica.role, host.replica.proposing) == ("follower", False)
    assert (host.replica.takeover.at is None) == lives


@pytest.mark.parametrize(("learned", "role"), [(VALUE, "leader"), (OTHER_VALUE, "follower")])
def test_a_leader_steps_down_if_its_slot_has_another_value(host: Host, learned: bytes, role: str) -> None:
    host.lead()
    slot = host.replica.proposer.propose(VALUE)
    host.replica.on_learned(THIRD, Learned(GROUP, slot, (len(learned),), slot), memoryview(learned))
    assert (host.replica.role, host.values[slot]) == (role, learned)


def test_a_repeated_vote_or_that_of_a_stranger_chooses_nothing(host: Host) -> None:
    ballot = host.lead()
    slot = host.replica.proposer.propose(OTHER_VALUE)
    for sender in (SECOND, SECOND, NodeId(9)):
        host.replica.on_accepted(sender, Accepted(GROUP, ballot, slot))
    assert slot not in host.values
    host.sync()
    assert host.values[slot] == OTHER_VALUE


@pytest.mark.parametrize("cause", ["timeout", "lost link"])
def test_a_leader_proposes_again_after_a_failed_handover(host: Host, cause: str) -> None:
    ballot = host.lead()
    slot = host.replica.proposer.propose(VALUE)
    host.replica.handover(THIRD)
    host.wait(HANDOVER_TIMEOUT_S / 2)
    assert not host.replica.proposing
    if cause == "timeout":
        host.wait(HANDOVER_TIMEOUT_S)
    else:
        host.replica.peer_lost(THIRD)
    host.choose(ballot, slot)
    assert (host.replica.proposing, host.messages(Handover)) == (True, [])


@pytest.mark.parametrize(("successor", "role"), [(THIRD, "follower"), (SECOND, "candidate")])
def test_refusal_by_the_successor_does_not_undo_a_handover(host: Host, successor: NodeId, role: str) -> None:
    ballot = host.lead()
    host.has_all_heartbeats = lambda: True
    host.replica.handover(successor)
    host.replica.on_refuse(THIRD, Refuse(GROUP, ballot, HIGH, Slot(0)))
    assert host.replica.role == role


@pytest.mark.parametrize("sender", [THIRD, SECOND])
def test_former_leader_gives_its_successor_time_although_a_write_waits(host: Host, sender: NodeId) -> None:
    ballot = host.lead()
    host.has_all_heartbeats = lambda: True
    host.replica.handover(THIRD)
    host.replica.on_refuse(sender, Refuse(GROUP, ballot, HIGH, Slot(0)))
    host.replica.want_leader()
    host.wait(RENEWAL_S / 2)
    assert host.replica.role == "follower"
    host.wait(RENEWAL_S)
    assert host.replica.role == "candidate"


def test_only_an_established_leader_changes_the_replica_set(host: Host) -> None:
    ballot = host.stand()
    assert not host.replica.change_set(OTHER_VALUE)
    host.replica.on_promise(SECOND, Promise(GROUP, ballot, Slot(0), (), 0, True), NOTHING)
    before = host.state()
    assert not host.replica.change_set(OTHER_VALUE)
    assert (host.replica.proposing, host.state()) == (True, before)


def test_a_change_of_the_replica_set_is_dropped_if_slots_stay_in_flight(host: Host) -> None:
    ballot = host.lead()
    slot = host.replica.proposer.propose(VALUE)
    assert host.replica.change_set(OTHER_VALUE)
    assert not host.replica.proposing
    host.wait(CHANGE_TIMEOUT_S * 2)
    host.choose(ballot, slot)
    assert (host.replica.proposing, host.replica.open_slots, host.replica.prefix) == (True, 0, slot)


def test_a_promise_outlives_the_dropping_of_its_group(host: Host) -> None:
    host.replica.recover_promise(LogRecord(RecordKind.ACCEPT, GROUP, HIGH, Slot(1), Slot(0), VALUE))
    host.replica.on_accept(SECOND, Accept(GROUP, LOW, Slot(1), Slot(0)), VALUE)
    assert host.sent == [(SECOND, Refuse(GROUP, LOW, HIGH, Slot(0)))]
    assert (host.replica.acceptor.votes, host.unsynced) == ({}, [])


def test_nodes_do_not_link_before_both_know_their_cluster() -> None:
    empty = FoundingState(start="if-empty", founders=(1, 2, 3))
    founded = FoundingState(Incarnation("one"))
    for own, theirs in ((empty, founded), (founded, empty)):
        founding = Founding(ME, bytes(16), own, recovering=lambda: False)
        with pytest.raises(CorgiError) as raised:
            founding.check_link(SECOND, theirs)
        assert (raised.value.code, founding.state) == ("unreachable", own)


def test_only_a_cluster_of_an_earlier_release_acquires_an_incarnation() -> None:
    founding = Founding(ME, bytes(16), EARLIER_RELEASE, recovering=lambda: False)
    founding.acquire("not upgraded")
    assert founding.state == EARLIER_RELEASE
    founding.acquire(f"{UPGRADED}1")
    founding.acquire(f"{UPGRADED}2")
    assert founding.state == FoundingState(Incarnation(f"{UPGRADED}1"))
