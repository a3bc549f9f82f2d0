"""Parked keys and their notes, against a consumer that remembers every finished offset."""

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.topics.cursor_pages import page_name
from corgi.client.core import parked_keys, unit_notes
from corgi.client.core.attempt_counts import AttemptCounts, Count, Mark
from corgi.client.core.parked_keys import PARKED_MAX, ParkedKeys
from corgi.client.core.parked_table import NO_TABLE, ParkedTable
from corgi.client.core.progress import Progress
from corgi.client.core.unit_notes import (
    COUNTS_MAX,
    NO_NOTES,
    UnitNotes,
    decode_notes,
    encode_notes,
    named_table,
    notes_of,
    table_for,
)
from corgi.wire.group_bounds import METADATA_CHARS_MAX

STEPS = ["read", "finish", "finish", "park", "park", "commit", "restart"]


class Consumer:
    """Reads, finishes and parks as a worker does. ``finished`` is the truth."""

    def __init__(self, keys):
        self.keys, self.finished = keys, set()
        self.progress, self.parked = Progress(0), ParkedKeys()
        self.table, self.pages = NO_TABLE, {}

    def read(self, count):
        end = min(self.progress.position + count, len(self.keys))
        offsets = range(self.progress.position, end)
        self.progress.register_received([at for at in offsets if not self.parked.is_complete(at, self.keys[at])], end)

    def heads(self):
        lanes = {}
        for offset in self.progress.open:
            lanes.setdefault(self.keys[offset] or offset, []).append(offset)
        return {head: followers for head, *followers in lanes.values()}

    def finish(self, choice):
        if heads := list(self.heads()):
            head = heads[choice % len(heads)]
            assert head not in self.finished
            assert all(
                at in self.finished for at in range(head) if self.keys[head] and self.keys[at] == self.keys[head]
            )
            self.finished.add(head)
            self.progress.done(head)
            if self.parked.has_dropped(head):
                self.restart(0)

    def park(self, choice):
        heads = {at: rest for at, rest in self.heads().items() if choice >> at % 4 & 1 or self.parked.has_dropped(at)}
        followers = [at for rest in heads.values() for at in rest]
        cut = self.parked.cut_for(self.progress, heads, followers, for_heads=True)
        if cut is not None:
            dropped = {head: [at for at in rest if at < cut] for head, rest in heads.items() if head < cut}
            keys = {head: self.keys[head] for head in dropped}
            self.parked.park(self.progress, cut, keys, {head: some for head, some in dropped.items() if some})

    def commit(self, _):
        checkpoint, cut = self.parked.checkpoint(self.progress, is_whole=True)
        offset, ranges = checkpoint
        assert len(ranges) <= parked_keys.RANGES_MAX
        assert {at for first, end in ((0, offset), *ranges) for at in range(first, end)} <= self.finished
        bounds = [offset, *[bound for one in ranges for bound in one]]
        assert bounds == sorted(set(bounds))
        notes = notes_of(checkpoint, self.progress, AttemptCounts(), self.parked, cut)
        self.table, page = table_for(notes, self.table)
        metadata = encode_notes(notes, checkpoint, table=self.table)
        self.pages = {name: one for name, one in (self.pages | {page_name(page): page}).items() if name in metadata}
        return checkpoint, metadata

    def restart(self, _):
        checkpoint, metadata = self.commit(0)
        notes = decode_notes(metadata, checkpoint)
        end, names = named_table(metadata)
        self.table = ParkedTable.decode(end, [self.pages[name] for name in names])
        self.progress, self.parked = (
            Progress(*checkpoint),
            (notes.with_table(self.table) if names else notes).parked_keys(),
        )


@pytest.mark.long
@given(
    st.lists(st.sampled_from([b"a", b"a", b"b", b"c", None]), min_size=20, max_size=40),
    st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 15)), min_size=40),
    st.sampled_from([1, 2, 1000]),
)
def test_each_message_is_finished_once_and_in_key_order(keys, steps, limit):
    consumer = Consumer(keys)
    with patch.object(parked_keys, "RANGES_MAX", limit), patch.object(unit_notes, "PARKED_MAX", limit):
        for step, choice in [*steps, *[("read", 40), ("finish", 0)] * len(keys)]:
            getattr(consumer, step)(choice)
    assert consumer.finished == set(range(len(keys)))


def test_largest_notes_fit_in_the_metadata():
    base, step = 2**60, 2**24
    offsets = range(base, base + step * 2 * COUNTS_MAX, step)
    counts = AttemptCounts([(offset, Count(1000, 2**32 - 1, Mark.WITH_OTHERS)) for offset in offsets], 1)
    parked = ParkedKeys(offsets[-1], [(offset, 2**64 - 1 - offset) for offset in offsets[:PARKED_MAX]])
    checkpoint = base, ((offsets[-1] - 1, offsets[-1]),)
    notes = notes_of(checkpoint, Progress(base), counts, parked, 0)
    metadata = encode_notes(notes, checkpoint)
    assert len(metadata) <= METADATA_CHARS_MAX
    assert decode_notes(metadata, checkpoint) == notes.shortened()


@given(st.lists(st.integers(0, 300), min_size=PARKED_MAX + 1, max_size=PARKED_MAX + 9))
def test_shortened_notes_cover_no_unfinished_message(offsets):
    notes = UnitNotes(0, (), 400, tuple([(offset, None) for offset in offsets]))
    stored = decode_notes(encode_notes(notes, (0, ())), (0, ()))
    assert len(stored.parked) == PARKED_MAX
    assert not any(stored.parked_keys().is_complete(offset, None) for offset in offsets)


def test_only_a_crash_in_isolation_is_charged():
    counts = AttemptCounts([(1, Count(9, 0, Mark.WITH_OTHERS)), (2, Count(9, 0, Mark.ALONE))], suspects_end=3)
    assert (counts.crashed, counts.charged, counts.of(1).failed, counts.of(2).failed) == ({1, 2}, {2}, 9, 10)


def test_foreign_or_outdated_metadata_has_no_notes():
    notes = notes_of((0, ()), Progress(0), AttemptCounts([(3, Count(2))]), ParkedKeys(), 0)
    for metadata in ("", "text", "corgi-notes:é", "corgi-notes:abc", encode_notes(notes, (0, ((1, 9),)))):
        assert decode_notes(metadata, (0, ((1, 5),))) is NO_NOTES


def test_table_writes_only_changes():
    entries = {(offset, 2**63 + offset) for offset in range(1_000)}
    table, first = NO_TABLE.changed(1_000, frozenset(entries))
    assert table.changed(2_000, table.entries)[1] == b""
    written = 0
    for offset in range(100):
        entries.remove((offset, 2**63 + offset))
        table, page = table.changed(2_000, frozenset(entries))
        written += len(page)
    assert written < len(first)
    assert len(table.pages) <= 7


def test_reader_without_the_table_loses_no_message():
    notes = UnitNotes(0, (), 400, tuple([(offset, None) for offset in range(0, 400, 2)]))
    metadata = encode_notes(notes, (0, ()), "label", table_for(notes, NO_TABLE)[0])
    assert decode_notes(metadata, (0, ())) == notes.shortened()
    assert metadata.partition(unit_notes.PREFIX)[0] == "label"
