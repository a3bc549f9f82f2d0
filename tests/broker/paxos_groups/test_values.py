"""Chosen values are read from the record with the chosen bytes, whether the disk write or the quorum comes first."""

from array import array
from collections.abc import Callable, Sequence

import pytest

from corgi.base.cluster.command import encode_value
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, LeaderEpoch, Position, Slot, TopicId
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind
from corgi.broker.paxos_groups.values import Faulty, Values
from corgi.core.log.slots import Run, no_checksums
from corgi.core.state.partitions.index import Change, Dropped, PartitionLog

G = GroupId(0)
S = Slot(1)
REJECTED = encode_value(1, [])
CHOSEN = encode_value(2, [])


class Disk:
    """A stub disk that stores records by position and completes reads at once."""

    def __init__(self) -> None:
        self.bytes: dict[int, bytes] = {}

    def append(self, record: LogRecord) -> None:
        raise AssertionError

    def read(self, position: Position, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        done(self.bytes[position][:length])

    def read_cached(self, position: Position, length: int) -> bytes | None:
        return self.bytes[position][:length]

    def read_many(
        self, places: Sequence[tuple[Position, int]], done: Callable[[list[bytes | CorgiError]], None]
    ) -> None:
        done([self.bytes[position][:length] for position, length in places])

    def repair(self, position: Position, payload: bytes, done: Callable[[CorgiError | None], None]) -> None:
        raise AssertionError

    def unsynced_age(self) -> float:
        return 0.0

    segment_bytes = 2**40
    segment = 0

    def segments(self) -> list[int]:
        return []

    def free(self, segments: Sequence[int]) -> None:
        raise AssertionError("nothing is freed without snapshots")


class Story:
    """A scripted history of one slot: its records and its chosen value. Nothing is kept in the in-memory tail."""

    def __init__(self) -> None:
        self.disk = Disk()
        self.wanted: list[Slot] = []
        self.values = Values(1, self.disk, 0, lambda group, slot, done: self.wanted.append(slot), None)
        self._position = 100

    def placed(self, value: bytes, kind: RecordKind = RecordKind.ACCEPT) -> None:
        record = LogRecord(kind, G, Ballot(1), S, Slot(0), value)
        self._position += 100
        record.position = Position(self._position)
        self.disk.bytes[self._position] = value
        self.values.placed(record)

    def chosen(self, value: bytes) -> None:
        self.values.chosen(G, S, value)

    def read(self) -> bytes:
        found: list[bytes | CorgiError] = []
        value = self.values.read(G, S, found.append)
        assert value is None or not found
        result = found[0] if value is None else bytes(value)
        assert isinstance(result, bytes)
        return result


STEPS: dict[str, Callable[[Story], None]] = {
    "a vote for another value is on disk": lambda s: s.placed(REJECTED),
    "the value is on disk": lambda s: s.placed(CHOSEN),
    "it was learned": lambda s: s.placed(CHOSEN, RecordKind.LEARNED),
    "the slot is chosen": lambda s: s.chosen(CHOSEN),
}


@pytest.mark.parametrize(
    "steps",
    [
        ["the value is on disk", "the slot is chosen"],
        ["the slot is chosen", "the value is on disk"],
        ["a vote for another value is on disk", "the value is on disk", "the slot is chosen"],
        ["a vote for another value is on disk", "the slot is chosen"],
        ["a vote for another value is on disk", "the slot is chosen", "it was learned"],
        ["the slot is chosen", "a vote for another value is on disk"],
        ["the slot is chosen", "a vote for another value is on disk", "it was learned"],
        ["the slot is chosen", "it was learned", "a vote for another value is on disk"],
    ],
    ids=", ".join,
)
def test_the_chosen_value_is_read(steps: list[str]) -> None:
    story = Story()
    for step in steps:
        STEPS[step](story)
        if "the slot is chosen" in steps[: steps.index(step) + 1]:
            assert story.read() == CHOSEN, step


def test_a_value_on_disk_is_not_kept_in_memory() -> None:
    story = Story()
    story.chosen(CHOSEN)
    assert story.values.in_memory(G, S) == CHOSEN
    story.placed(CHOSEN)
    assert story.values.in_memory(G, S) is None


def test_unwritten_bytes_are_counted() -> None:
    story = Story()
    values, length = story.values, len(CHOSEN)
    for slot in (1, 2, 3):
        values.chosen(G, Slot(slot), CHOSEN)
    values.fetched(G, Slot(3), CHOSEN)
    assert values.unwritten_bytes == 3 * length
    story.placed(CHOSEN)
    values.cut(G, Slot(2))
    assert values.unwritten_bytes == length


def test_every_bit_of_a_value_is_checked_when_it_is_read() -> None:
    """This includes the bits of the value's header, which a disk read has no other way to verify."""
    for bit in range(len(CHOSEN) * 8):
        story = Story()
        story.placed(CHOSEN)
        story.chosen(CHOSEN)
        spoilt = bytearray(CHOSEN)
        spoilt[bit // 8] ^= 1 << bit % 8
        story.disk.bytes[200] = bytes(spoilt)
        assert story.values.read(G, S, lambda _: None) is None
        assert set(story.wanted) == {S}, "it is fetched from a peer"
        assert story.values.readable(G) == 0
        story.values.fetched(G, S, CHOSEN)
        assert story.values.read(G, S, lambda _: None) == CHOSEN
        story.values.restored(G, S, Position(200), len(CHOSEN))
        story.disk.bytes[200] = CHOSEN
        assert story.read() == CHOSEN
        assert story.values.readable(G) == -1


def test_a_value_on_its_way_to_the_disk_is_not_missing() -> None:
    story = Story()
    story.values.chosen(G, S, CHOSEN)
    story.values.applied(G, S, CHOSEN, 1, [])
    assert story.values.tables[G].missing == 1
    assert story.values.is_being_written(G, S)
    assert story.values.missing_count == 0
    story.placed(CHOSEN)
    assert not story.values.is_being_written(G, S)
    assert story.values.tables[G].missing == story.values.missing_count == 0


def dropped(count: int) -> Dropped:
    """Return ``count`` batches of slot S."""
    log = PartitionLog(TopicId(16), 0)
    for number in range(count):
        log.append(S, number * 100, 100, 1, 0, LeaderEpoch(1))
    (held,) = log.stored_ranges()
    return held


def damaged_story(*, covered: Slot) -> Story:
    """Return a history in which the value of S is on disk, and no known index entry refers to it."""
    story = Story()
    story.placed(CHOSEN)
    story.chosen(CHOSEN)
    story.values.covered[G] = covered
    return story


def test_damaged_unreferenced_value_is_no_loss() -> None:
    """Regression test: the other nodes may have freed the value, so requesting it reported it as permanently lost."""
    story = damaged_story(covered=S)
    story.values.damaged(G, S, Position(200))
    assert not story.wanted
    assert not story.values.faulty[G]
    assert not story.values.is_local(G, S), "a peer that needs the slot gets a snapshot"


def test_value_damaged_at_startup_is_requested() -> None:
    story = damaged_story(covered=Slot(0))
    story.values.damaged(G, S, Position(200))
    assert story.wanted == [S]
    assert not story.values.forget_unneeded(G, S)
    assert story.values.readable(G) == 0
    story.values.covered[G] = S
    assert story.values.forget_unneeded(G, S), "a snapshot now covers the slot"


def test_nothing_is_freed_before_references_are_counted() -> None:
    """Reference counts are rebuilt after a restart. A count of zero proves nothing until the whole index is scanned."""
    story = damaged_story(covered=S)
    story.values.begin_from(G, S, [dropped(3)])
    story.values.damaged(G, S, Position(200))
    assert story.wanted == [S]
    story.values.recount(2)
    assert not story.values.forget_unneeded(G, S)
    story.values.recount(1)
    assert not story.values.counting
    assert not story.values.forget_unneeded(G, S), "an index refers to it"
    assert story.values.tables[G].missing == 1


@pytest.mark.parametrize("covered", [Slot(0), S])
def test_damaged_value_is_dropped_with_its_last_batch(covered: Slot) -> None:
    story = damaged_story(covered=covered)
    part = dropped(2)
    story.values.applied(G, S, CHOSEN, 2, [])
    story.values.damaged(G, S, Position(200))
    story.values.applied(G, Slot(2), REJECTED, 0, [part])
    assert S in story.values.faulty[G], "the reference is released in the next iteration"
    story.values.recount(100)
    assert (S in story.values.faulty[G]) == (covered < S)


def test_reading_a_missing_value_requests_a_repair() -> None:
    """Regression test: a peer's request marked the value as missing, but no repair was requested."""
    story = Story()
    story.values.begin_from(G, S, [dropped(1)])
    story.values.recount(1)
    assert isinstance(story.values.read_here(G, S, lambda _: None), CorgiError)
    assert S in story.values.faulty[G]
    assert story.wanted == [S]


def test_fetched_value_after_a_snapshot_gets_a_position() -> None:
    """While a value has no position on disk, no snapshot can be finished, and none can be installed from a peer."""
    story = Story()
    story.values.chosen_unread(G, S)
    story.values.chosen_unread(G, Slot(2))
    story.values.begin_from(G, S, [], known=Slot(2))
    story.values.fetched(G, Slot(2), CHOSEN)
    assert story.values.unplaced(G, Slot(2))
    record = LogRecord(RecordKind.LEARNED, G, Ballot(0), Slot(2), Slot(2), CHOSEN)
    record.position = Position(300)
    story.values.placed(record)
    assert not story.values.unplaced(G, Slot(2))
    assert not story.values.faulty[G]


def overtaken(vote: bytes) -> Story:
    """Return a history in which this node voted in S, then installed a snapshot whose index refers to S."""
    story = Story()
    story.placed(vote)
    values = story.values
    position, length = values.tables[G].position(S), len(vote)
    values.covered[G] = S
    values.tables[G].load(Run(S, array("q", (-1,)), array("I", (len(CHOSEN),)), no_checksums(1)))
    values.begin_from(G, S, [dropped(1)], {S: Faulty(position, length, Ballot(1), proven=False)})
    values.recount(100)
    return story


def test_a_vote_that_a_snapshot_overtakes_is_kept_and_is_not_the_value() -> None:
    story = overtaken(REJECTED)
    assert len(REJECTED) == len(CHOSEN)
    assert story.wanted == [S], "the value must come from a peer"
    assert story.values.read(G, S, lambda _: None) is None
    assert not story.values.is_local(G, S)
    assert story.values.tables[G].missing == 1
    assert story.values.damaged_segments() == {0}, "the vote's segment is kept"
    story.values.fetched(G, S, CHOSEN)
    story.placed(CHOSEN, RecordKind.LEARNED)
    assert story.read() == CHOSEN
    assert not story.values.faulty[G]


def test_vote_of_another_length_is_not_a_repair_source() -> None:
    assert not overtaken(REJECTED + b"x").values.faulty[G]


def test_vote_is_dropped_with_its_value() -> None:
    story = overtaken(CHOSEN)
    story.values.give_up_vote(G, S)
    assert not story.values.damaged_segments()
    assert story.values.faulty[G][S].position < 0


def test_a_vote_that_reaches_the_disk_after_a_snapshot_overtook_it_is_kept() -> None:
    """This also holds when the vote is found during a restart."""
    story = overtaken(REJECTED + b"x")
    story.placed(CHOSEN)
    assert story.values.faulty[G] == {S: Faulty(Position(300), len(CHOSEN), Ballot(1), proven=False)}
    assert story.wanted == [S], "the backfill skips faulty slots, so only a reader would request it"
    story.values.tables[G].release(S, 1)
    assert story.values.forget_unneeded(G, S)


@pytest.mark.parametrize("again", [True, False])
def test_rewritten_vote_is_read_from_its_intact_copy(again: bool) -> None:
    """Regression test: with the second copy damaged, the write seemed pending forever, which blocked all snapshots."""
    story = Story()
    story.placed(CHOSEN if again else REJECTED)
    copy = FaultyRecord(RecordKind.ACCEPT, G, Ballot(1 if again else 2), S, Slot(0), b"")
    copy.position, copy.length = Position(900), len(CHOSEN)
    story.values.placed(copy)
    story.chosen(CHOSEN)
    assert story.values.is_being_written(G, S) == (not again)
    if again:
        assert story.read() == CHOSEN


def test_a_damaged_value_in_the_page_cache_is_left_to_the_read_that_repairs_it() -> None:
    story = Story()
    story.placed(CHOSEN)
    story.chosen(CHOSEN)
    assert story.values.read_cached(G, S) == CHOSEN
    (position,) = story.disk.bytes
    story.disk.bytes[position] = CHOSEN[:-1] + b"\xff"
    assert story.values.read_cached(G, S) is None
    assert story.values.read(G, S, lambda _: pytest.fail("a damaged value was returned")) is None
    assert story.wanted


def test_replaced_batches_stay_live_until_their_copy_is_synced() -> None:
    """A memory group applies a value before it is synced. After a power loss, the old values are needed again."""
    story, log = Story(), PartitionLog(TopicId(16), 0)
    for slot in (1, 2):
        log.append(Slot(slot), 0, 70, 1, 0, LeaderEpoch(1))
        story.values.applied(G, Slot(slot), CHOSEN, 1, [])
    table = story.values.tables[G]
    table.put(Slot(3), Position(500), 100)
    story.values.applied(G, Slot(3), CHOSEN, 1, log.replace(Slot(3), [Change(0, 0, 70)]))
    for story.disk.synced_position, count in ((500, 1), (600, 0)):
        story.values.recount(100)
        assert table.count(S) == count
