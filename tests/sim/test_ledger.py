"""The simulator's ledger, which computes independently what is chosen: no false alarms, and no missed violations."""

from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from corgi.base.cluster.command import CommandKind, encode_command, encode_value
from corgi.base.ids import Ballot, GroupId, NodeId, Position, Slot, make_origin
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind
from corgi.broker.recovery.node_records import NO_GROUP, NodeRecord
from corgi.core.paxos.messages import Accept, Accepted, Forward
from corgi.lab.sim.checks.disk_memory import DiskMemory
from corgi.lab.sim.checks.findings import Findings, Focus
from corgi.lab.sim.checks.ledger import Ledger
from corgi.lab.sim.process import Process
from corgi.lab.sim.world import World

A, B = NodeId(1), NodeId(2)
G, SLOT, BALLOT = GroupId(0), Slot(1), Ballot(65537)
VALUE, OTHER = encode_value(1, []), encode_value(2, [])


@pytest.fixture
def ledger() -> Ledger:
    return Ledger(Findings(World(1)), 3)


def broken(ledger: Ledger) -> list[str]:
    return [violation.name for violation in ledger.findings.violations]


def vote(ballot: Ballot = BALLOT, value: bytes = VALUE, release: tuple[NodeId, Accepted] | None = None) -> LogRecord:
    record = LogRecord(RecordKind.ACCEPT, G, ballot, SLOT, Slot(0), value, release)
    record.position = Position(1)
    return record


def learned() -> LogRecord:
    return LogRecord(RecordKind.LEARNED, G, BALLOT, SLOT, Slot(0), VALUE)


def recovery(*, begins: bool, memory: str = "") -> LogRecord:
    """Return the record that marks the start or the end of a node's recovery."""
    return told(NodeRecord(0, recovering=begins, memory=memory))


def told(what: NodeRecord) -> LogRecord:
    body = msgspec.msgpack.encode(what)
    return LogRecord(RecordKind.NODE, NO_GROUP, Ballot(0), Slot(0), Slot(0), body)


def test_lost_vote_counts_once_a_peer_has_seen_it(ledger: Ledger) -> None:
    """The Accepted message was in flight when the disk was replaced."""
    ledger.synced(A, DiskMemory(), [vote()])
    ledger.votes.forget_unheard(A, DiskMemory())
    ledger.synced(B, DiskMemory(), [vote()])
    ledger.votes.heard(A, Accepted(G, BALLOT, SLOT))
    ledger.synced(B, DiskMemory(), [learned()])
    assert not broken(ledger)


def test_lost_vote_that_no_peer_saw_is_ignored(ledger: Ledger) -> None:
    ledger.synced(A, DiskMemory(), [vote()])
    ledger.votes.forget_unheard(A, DiskMemory())
    ledger.synced(B, DiskMemory(), [vote()])
    ledger.synced(B, DiskMemory(), [learned()])
    assert broken(ledger) == ["learned-unchosen"]
    assert ledger.findings.focus == Focus(B, G, SLOT)


def test_vote_against_a_chosen_value_is_detected_in_any_order(ledger: Ledger) -> None:
    higher = Ballot(BALLOT + 65536)
    ledger.synced(A, DiskMemory(), [vote()])
    ledger.synced(NodeId(3), DiskMemory(), [vote(higher, OTHER)])
    assert not broken(ledger)
    ledger.synced(B, DiskMemory(), [vote()])
    assert broken(ledger) == ["agreement"]


def test_vote_synced_with_its_recovery_may_be_answered(ledger: Ledger) -> None:
    """The vote is durable, although a restart is no longer required to find it."""
    memory = DiskMemory()
    ledger.synced(A, memory, [vote(), recovery(begins=True), recovery(begins=False)])
    process = cast("Process", SimpleNamespace(id=A, memory=memory, doubted=0))
    ledger.messages.sent(process, B, Accepted(G, BALLOT, SLOT), b"")
    assert not broken(ledger)
    ledger.recovered(A, memory, [], holes=1)
    assert not broken(ledger), "the recovery covers the lost vote"
    ledger.messages.sent(process, B, Accepted(G, BALLOT, SLOT), b"")
    assert broken(ledger) == ["answer-not-durable"], "the restart did not find the vote"


def test_copied_vote_may_follow_a_higher_promise(
    ledger: Ledger,
) -> None:
    """The segment that originally held the vote was freed."""
    memory = DiskMemory()
    promise = LogRecord(RecordKind.PROMISE, G, Ballot(BALLOT + 65536), Slot(0), Slot(0), b"")
    ledger.synced(A, memory, [vote(), promise, vote(), recovery(begins=True), recovery(begins=False)])
    for _ in range(2):
        ledger.recovered(A, memory, [promise, vote(), recovery(begins=True), recovery(begins=False)], holes=0)
    assert not broken(ledger)
    ledger.recovered(A, memory, [promise, vote(Ballot(BALLOT + 1))], holes=0)
    assert broken(ledger) == ["promise-went-back"]


def test_durable_recovery_does_not_cover_memory_group_votes() -> None:
    """The vote may be copied forward past a promise, and a restart must find it."""
    higher = LogRecord(RecordKind.PROMISE, G, Ballot(BALLOT + 65536), Slot(0), Slot(0), b"")
    for memory in ("", "-"):
        ledger = Ledger(Findings(World(1)), 3, groups=0)
        disk = DiskMemory()
        ends = [recovery(begins=begins, memory=memory) for begins in (True, False)]
        ledger.synced(A, disk, [vote(), higher, *ends, vote()])
        assert not broken(ledger)
        ledger.synced(A, disk, ends)
        ledger.recovered(A, disk, [higher, *ends], holes=0)
        assert broken(ledger) == ([] if memory else ["synced-record-lost"])


@pytest.mark.parametrize("synced", [True, False])
def test_accepted_loss_discards_a_damaged_vote(*, synced: bool) -> None:
    """This also holds if the acceptance was written, but not known to be durable before the next restart."""
    ledger = Ledger(Findings(World(1)), 3, groups=0)
    disk = DiskMemory()
    damaged = FaultyRecord(RecordKind.ACCEPT, G, BALLOT, SLOT, Slot(0), 5)
    accepted = told(NodeRecord(0, memory="-", cut=((G, Slot(0)),)))
    ledger.synced(A, disk, [vote()])
    ledger.recovered(A, disk, [damaged], holes=0)
    if synced:
        ledger.synced(A, disk, [accepted])
    ledger.recovered(A, disk, [damaged, accepted], holes=0)
    promise = LogRecord(RecordKind.PROMISE, G, BALLOT, Slot(0), Slot(0), b"")
    ledger.recovered(A, disk, [promise, accepted], holes=0)
    assert not broken(ledger)


@pytest.mark.parametrize("known", [0, 1])
def test_accepted_loss_discards_votes_in_known_chosen_slots(known: int) -> None:
    """A node keeps no votes for slots that it knows to be chosen, and accepting the loss discards those slots."""
    ledger = Ledger(Findings(World(1)), 3, groups=0)
    disk = DiskMemory()
    state = LogRecord(RecordKind.STATE, G, BALLOT, Slot(known), Slot(known), b"")
    accepted = told(NodeRecord(0, memory="-", cut=((G, Slot(0)),)))
    ledger.synced(A, disk, [vote(), state, accepted])
    ledger.recovered(A, disk, [state, accepted], holes=0)
    assert broken(ledger) == ([] if known else ["synced-record-lost"])


@pytest.mark.parametrize("memory", ["", "-"])
def test_new_vote_below_a_promise_is_detected_after_recovery(memory: str) -> None:
    """A vote that is copied forward sends no Accepted message. This one does, so it is a new vote."""
    ledger = Ledger(Findings(World(1)), 3, groups=0 if memory else 1)
    disk = DiskMemory()
    promise = LogRecord(RecordKind.PROMISE, G, Ballot(BALLOT + 65536), Slot(0), Slot(0), b"")
    ledger.synced(A, disk, [vote(), *[recovery(begins=begins, memory=memory) for begins in (True, False)], promise])
    assert not broken(ledger)
    ledger.synced(A, disk, [vote(release=(B, Accepted(G, BALLOT, SLOT)))])
    assert broken(ledger) == ["promise-went-back"]


def test_readable_vote_survives_a_damaged_copy() -> None:
    ledger = Ledger(Findings(World(1)), 3, groups=0)
    disk = DiskMemory()
    damaged = FaultyRecord(RecordKind.ACCEPT, G, BALLOT, SLOT, Slot(0), 5)
    accepted = told(NodeRecord(0, memory="-", cut=((G, Slot(0)),)))
    promise = LogRecord(RecordKind.PROMISE, G, BALLOT, Slot(0), Slot(0), b"")
    ledger.synced(A, disk, [vote()])
    ledger.recovered(A, disk, [vote(), damaged], holes=0)
    ledger.synced(A, disk, [accepted])
    assert not broken(ledger)
    ledger.recovered(A, disk, [promise, accepted], holes=0)
    assert broken(ledger) == ["synced-record-lost"]


def test_recovery_may_be_durable_without_being_reported(ledger: Ledger) -> None:
    disk = DiskMemory()
    ledger.synced(A, disk, [vote(), recovery(begins=True)])
    ledger.recovered(A, disk, [vote(), recovery(begins=True), recovery(begins=False)], holes=0)
    assert not broken(ledger)


def test_lost_tail_is_detected_despite_an_earlier_copy(ledger: Ledger) -> None:
    disk = DiskMemory()
    recovered = [recovery(begins=True), recovery(begins=False)]
    ledger.synced(A, disk, [vote(), *recovered, vote()])
    ledger.recovered(A, disk, [vote(), *recovered], holes=0)
    assert broken(ledger) == ["synced-record-lost"]


def test_vote_skipped_by_a_lossy_restart_stays_void() -> None:
    """The vote is still in the log. A new vote in the same old ballot would break a promise, and does count."""
    for again in (True, False):
        ledger = Ledger(Findings(World(1)), 1)
        ledger.restarted[G] = [(SLOT, Ballot(2 * BALLOT))]
        ledger.synced(A, DiskMemory(), [vote(Ballot(2 * BALLOT), OTHER)])
        if again:
            ledger.recovered(A, DiskMemory(), [vote()], holes=0)
        else:
            ledger.synced(A, DiskMemory(), [vote()])
        assert broken(ledger) == ([] if again else ["agreement"] * 2)


@pytest.mark.parametrize("restarted", [True, False])
@pytest.mark.parametrize("forwarded", [True, False])
def test_unsent_proposal_counts_once_its_leader_votes(ledger: Ledger, forwarded: bool, restarted: bool) -> None:
    """The Accept is delayed because a follower lags. The leader dies, and its successor re-proposes the value."""
    command = encode_command(CommandKind.BARRIER, make_origin(B, 1), 1, 1, b"")
    value = encode_value(3, [command])
    leader, heir = (cast(Process, SimpleNamespace(id=node, doubted=0, forgotten=0)) for node in (A, NodeId(3)))
    if forwarded:
        ledger.messages.sent(cast(Process, SimpleNamespace(id=B)), leader.id, Forward(G, BALLOT), command)
    if restarted:  # killed between the write and the sync
        ledger.recovered(leader.id, DiskMemory(), [vote(BALLOT, value)], holes=0)
    else:
        ledger.synced(leader.id, DiskMemory(), [vote(BALLOT, value)])
    assert broken(ledger) == ([] if forwarded else ["forward-out-of-ballot"])
    before = len(broken(ledger))
    ledger.messages.sent(heir, B, Accept(G, Ballot(2 * 65536 + 3), SLOT, Slot(0)), value)
    assert len(broken(ledger)) == before
