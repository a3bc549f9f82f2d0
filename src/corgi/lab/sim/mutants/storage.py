"""Mutants of storage: restarts, lost and damaged disks, snapshots and compaction."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import msgspec

from corgi.base.cluster.command import Buffer
from corgi.base.ids import Ballot, NodeId, Slot
from corgi.base.ports import FaultyRecord, Hole, LogRecord, SnapshotName
from corgi.broker.node.node import Node
from corgi.broker.paxos_groups.values import Faulty
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.unsynced_votes import MemoryDoubt
from corgi.broker.storage.repair import Repairs
from corgi.broker.topics import compaction as broker_compaction
from corgi.core.log.recovery import Scan
from corgi.core.log.writer import LogEnd
from corgi.core.paxos.acceptor import Vote
from corgi.core.paxos.leader import Candidate
from corgi.core.paxos.node_messages import SlotRead
from corgi.core.state.partitions import compaction
from corgi.core.state.partitions.compaction import NewestOffsets
from corgi.core.state.partitions.index import FrozenLog, PartitionLog
from corgi.lab.sim.mutants.mutant import PLAIN, SAFETY, Mutant
from corgi.lab.sim.snapshots import SimSnapshots


def forget_the_promise() -> tuple[object, str, Callable[..., Any]]:
    start = Node.start

    def forgetful(self: Node) -> None:
        for group in self.groups:
            group.replica.acceptor.promised = Ballot(0)
        start(self)

    return Node, "start", forgetful


def vote_after_a_wiped_disk() -> tuple[object, str, Callable[..., Any]]:
    def untroubled(self: Identity, reason: str) -> None:
        self._trust()

    return Identity, "_doubt", untroubled


def vote_after_a_power_loss() -> tuple[object, str, Callable[..., Any]]:
    def untroubled(self: MemoryDoubt, reason: str) -> None:
        self.reason = ""

    return MemoryDoubt, "doubt", untroubled


def forget_marks() -> tuple[object, str, Callable[..., Any]]:
    recover = Identity.recover

    def forgetful(self: Identity, record: LogRecord) -> None:
        recover(self, record)
        for memory in self.peer_disks.of.values():
            memory.durable_to = 0

    return Identity, "recover", forgetful


def cut_a_synced_tail() -> tuple[object, str, Callable[..., Any]]:
    records = Scan.records

    def shorter(self: Scan, segments: Any) -> Iterator[LogRecord | Hole]:
        found = list(records(self, segments))
        yield from found[: -1 if len(found) % 3 == 0 else None]

    return Scan, "records", shorter


def take_damage_for_the_end() -> tuple[object, str, Callable[..., Any]]:
    def nothing_later(self: Scan, *_: object) -> int:
        return -1

    return Scan, "_later_batch", nothing_later


def hide_faulty_votes() -> tuple[object, str, Callable[..., Any]]:
    reported = Vote.to_report

    def readable(self: Vote) -> Iterator[tuple[Ballot, Buffer | None]]:
        return ((ballot, value) for ballot, value in reported(self) if value is not None)

    return Vote, "to_report", readable


def give_way_to_a_lower_vote() -> tuple[object, str, Callable[..., Any]]:
    value_of = Candidate._value

    def hasty(self: Candidate, slot: Slot) -> Any:
        reported = self.votes.get(slot, {})
        readable = [ballot for ballot in reported if reported[ballot].value is not None]
        return reported[max(readable)].value if readable else value_of(self, slot)

    return Candidate, "_value", hasty


def repair_by_any_vote() -> tuple[object, str, Callable[..., Any]]:
    take = Repairs._take

    def credulous(self: Repairs, sender: NodeId, message: SlotRead, payload: memoryview) -> None:
        take(self, sender, msgspec.structs.replace(message, ballot=Ballot(0)), payload)

    return Repairs, "_take", credulous


def repair_by_any_length() -> tuple[object, str, Callable[..., Any]]:
    def content(self: Repairs, key: object, value: Buffer, faulty: Faulty) -> bool:
        return True

    return Repairs, "_sound", content


def skip_damaged_records() -> tuple[object, str, Callable[..., Any]]:
    recover = Node.recover

    def careless(self: Node, record: LogRecord | Hole) -> None:
        if not isinstance(record, FaultyRecord | Hole):
            recover(self, record)

    return Node, "recover", careless


def snapshot_without_producers() -> tuple[object, str, Callable[..., Any]]:
    freeze = PartitionLog.freeze

    def forgetful(self: PartitionLog) -> FrozenLog:
        return freeze(self)._replace(producers=[])

    return PartitionLog, "freeze", forgetful


def free_before_the_snapshot_is_durable() -> tuple[object, str, Callable[..., Any]]:
    def none(self: SimSnapshots) -> list[SnapshotName]:
        return []

    return SimSnapshots, "names", none


def trust_what_can_be_read() -> tuple[object, str, Any]:
    whole = vars(Scan)["end"]

    def trusting(self: Scan) -> LogEnd:
        found: LogEnd = whole.__get__(self)
        return replace(found, unsynced=found.offset)

    return Scan, "end", property(trusting)


def compact_the_newest_away() -> tuple[object, str, Callable[..., Any]]:
    get = NewestOffsets.get

    def one_too_many(self: NewestOffsets, key: bytes) -> int:
        return get(self, key) + 1

    return NewestOffsets, "get", one_too_many


def compact_whole_batches() -> tuple[object, str, Callable[..., Any]]:
    encode = compaction.encode_compacted

    def nothing_left(wanted: compaction.Compacted) -> bytes:
        return encode(wanted._replace(changes=[(offset, None) for offset, _ in wanted.changes]))

    return broker_compaction, "encode_compacted", nothing_left


RESTARTS = replace(PLAIN, faults=("kill", "power", "isolate"))
KILLS = replace(PLAIN, faults=("kill", "power"))
DISKS = replace(PLAIN, faults=("wipe", "kill", "power"))
POWER = replace(PLAIN, faults=("power", "isolate"))
OLD_DISKS = replace(PLAIN, faults=("old-disk", "kill", "power-all"))
FAILED_SYNCS = replace(PLAIN, faults=("failed-sync",))
FLIPS = replace(PLAIN, faults=("bit-flip",))
OUTVOTED = replace(PLAIN, short=True, faults=("outvote",))
FLIPPED_VOTES = replace(PLAIN, rough=True, faults=("bit-flip", "mumble"))

STORAGE_MUTANTS: dict[str, Mutant] = {
    "snapshot-without-producers": Mutant(
        "a snapshot holds all of the state",
        (snapshot_without_producers,),
        ("diverged", "duplicate", "unjustified-refusal"),
        options=KILLS,
    ),
    "free-before-durable": Mutant(
        "the log is truncated only after its snapshot is durable",
        (free_before_the_snapshot_is_durable,),
        ("synced-record-lost", "node-failed"),
        rate=0.43,
        options=KILLS,
    ),
    "forget-promise": Mutant(
        "a promise survives a restart",
        (forget_the_promise,),
        ("promise-went-back", "synced-record-lost"),  # the next segment begins with the lower promise
        rate=0.33,
        options=RESTARTS,
    ),
    "vote-after-wipe": Mutant(
        "a node that lost its disk does not vote", (vote_after_a_wiped_disk,), ("amnesiac-vote", *SAFETY), options=DISKS
    ),
    "vote-after-power-loss": Mutant(
        "unsynced votes are lost with the power",
        (vote_after_a_power_loss,),
        ("amnesiac-vote", *SAFETY),
        rate=0.5,
        options=POWER,
    ),
    "forget-marks": Mutant(
        "the log positions of peers survive a restart",
        (forget_marks,),
        ("amnesiac-vote", *SAFETY),
        rate=0.3,
        options=OLD_DISKS,
    ),
    "cut-synced-tail": Mutant(
        "synced records survive a restart", (cut_a_synced_tail,), ("synced-record-lost", *SAFETY), options=RESTARTS
    ),
    "damage-is-the-end": Mutant(
        "bad bytes end the log only if nothing follows them",
        (take_damage_for_the_end,),
        ("synced-record-lost",),
        options=FLIPS,
    ),
    "damaged-vote-is-absent": Mutant(
        "a damaged vote is not an absent one",
        (hide_faulty_votes,),
        SAFETY,
        rate=0.3,
        options=FLIPPED_VOTES,
    ),
    "lower-vote-instead": Mutant(
        "a lower vote does not stand in for a damaged one",
        (give_way_to_a_lower_vote,),
        SAFETY,
        rate=0.1,
        options=OUTVOTED,
    ),
    "repair-by-any-vote": Mutant(
        "a damaged value is not repaired from a vote for another one",
        (repair_by_any_vote, repair_by_any_length),  # the length usually differs too
        SAFETY,
        rate=0.5,
        options=OUTVOTED,
    ),
    "damaged-record-is-absent": Mutant(
        "a damaged record is not an absent one", (skip_damaged_records,), ("node-failed", *SAFETY), options=FLIPS
    ),
    "trust-a-failed-sync": Mutant(
        "readable data need not be durable",
        (trust_what_can_be_read,),
        ("synced-record-lost", "hole-without-damage", "lost-write", "lost-key", "stuck", *SAFETY),
        rate=0.5,
        options=FAILED_SYNCS,
    ),
    "compact-the-newest": Mutant(
        "compaction leaves the newest of each key", (compact_the_newest_away,), ("lost-key",), rate=0.5
    ),
    "compact-whole-batches": Mutant(
        "compaction drops records, not their batches", (compact_whole_batches,), ("lost-key",), rate=0.5
    ),
}
