"""What a unit's next owner needs besides the checkpoint: attempt counts and parked keys. It is the cursor's metadata.

The notes have a digest of their checkpoint. So they are void once a consumer that only passes the metadata on has moved
it, and in a copy of the topic that lacks some of its messages.

The metadata has the oldest parked keys. If there are more, it also names the pages of a ``parked_table`` with all.
"""

import re
from base64 import b85decode, b85encode
from hashlib import blake2b
from operator import itemgetter
from typing import NamedTuple

import msgspec

from corgi.base.topics.cursor_pages import named_pages
from corgi.client.core.attempt_counts import AttemptCounts, Count
from corgi.client.core.parked_keys import PARKED_MAX, Checkpoint, ParkedKeys, Unfinished
from corgi.client.core.parked_table import ENTRIES_MAX, NO_TABLE, ParkedTable
from corgi.client.core.progress import Progress
from corgi.wire.group_bounds import METADATA_CHARS_MAX

COUNTS_MAX = 100  # suspects and the oldest messages keep their counts; the others would start again at 1
LABEL_CHARS_MAX = 64
PREFIX = "corgi-notes:"
_TABLE = re.compile(rf"{PREFIX}([0-9]{{1,19}})(/[/0-9a-f]+){PREFIX}")  # its end, and the names of its pages


class UnitNotes(NamedTuple):
    """The notes of one checkpoint. Offsets are relative to ``base``, which keeps them short."""

    base: int = 0
    counts: tuple[tuple[int, Count], ...] = ()
    parked_end: int = 0
    parked: tuple[Unfinished, ...] = ()

    def attempt_counts(self, suspects_end: int) -> AttemptCounts:
        return AttemptCounts([(self.base + offset, count) for offset, count in self.counts], suspects_end)

    def parked_keys(self) -> ParkedKeys:
        return ParkedKeys(self.base + self.parked_end, [(self.base + at, digest) for at, digest in self.parked])

    def shortened(self, parked_max: int = PARKED_MAX) -> UnitNotes:
        """Return the part that is stored. It ends at the first parked key that does not fit."""
        parked = sorted(self.parked, key=itemgetter(0))
        end = min([self.parked_end, *[at for at, _ in parked[parked_max : parked_max + 1]]])
        return UnitNotes(self.base, self.counts[:COUNTS_MAX], end, tuple(parked[:parked_max]))

    def with_table(self, table: ParkedTable) -> UnitNotes:
        """Return stored notes with all their parked keys."""
        parked = tuple([(at - self.base, digest) for at, digest in table.entries])
        return self._replace(parked_end=table.end - self.base, parked=parked)


NO_NOTES = UnitNotes()
_decode = msgspec.msgpack.Decoder(tuple[bytes, UnitNotes]).decode


def notes_of(
    checkpoint: Checkpoint, progress: Progress, counts: AttemptCounts, parked: ParkedKeys, cut: int
) -> UnitNotes:
    """Return the notes for a checkpoint that needs them below ``cut``."""
    base, ranges = checkpoint
    oldest = counts.unfinished(progress) if counts.by_offset else []
    parked_end = min(max(parked.restored_end, cut), ranges[-1][1]) if ranges else base
    if not oldest and parked_end <= base:
        return NO_NOTES
    unfinished = parked.unfinished(progress, cut) if parked_end > base else []
    return UnitNotes(
        base,
        tuple([(at - base, count) for at, count in oldest]),
        max(0, parked_end - base),
        tuple([(at - base, digest) for at, digest in unfinished]),
    )


def table_for(notes: UnitNotes, stored: ParkedTable) -> tuple[ParkedTable, bytes]:
    """Return the table that replaces the ``stored`` one for these notes, and its new page, or b"" if it has none."""
    if len(notes.parked) <= PARKED_MAX:
        return NO_TABLE, b""
    base, _, end, parked = notes if len(notes.parked) <= ENTRIES_MAX else notes.shortened(ENTRIES_MAX)
    return stored.changed(base + end, frozenset([(base + at, digest) for at, digest in parked]))


def named_table(metadata: str) -> tuple[int, list[str]]:
    """Return the end of the table that a cursor's metadata names, and its pages. There are none without a table."""
    found = _TABLE.search(metadata)
    return (0, []) if found is None else (int(found[1]), named_pages(found[2]))


def encode_notes(notes: UnitNotes, checkpoint: Checkpoint, label: str = "", table: ParkedTable = NO_TABLE) -> str:
    """Return the metadata for a commit of this checkpoint. It begins with the ``label``, unless that is long."""
    label = label if len(label) <= LABEL_CHARS_MAX else ""
    names = "".join([page.name for page in table.pages])
    head = f"{label}{PREFIX}{table.end}{names}" if names else label
    text = head + PREFIX + b85encode(msgspec.msgpack.encode((_digest(checkpoint), notes.shortened()))).decode()
    is_too_long = len(text) > METADATA_CHARS_MAX and notes.counts
    return encode_notes(notes._replace(counts=()), checkpoint, label, table) if is_too_long else text


def decode_notes(metadata: str, checkpoint: Checkpoint) -> UnitNotes:
    """Return the notes in the metadata of a cursor with this checkpoint, if it has valid ones."""
    if PREFIX not in metadata:
        return NO_NOTES
    try:
        digest, notes = _decode(b85decode(metadata.rpartition(PREFIX)[2]))
    except ValueError:  # a Kafka client can commit any text
        return NO_NOTES
    return notes if digest == _digest(checkpoint) else NO_NOTES


def _digest(checkpoint: Checkpoint) -> bytes:
    return blake2b(msgspec.msgpack.encode(checkpoint), digest_size=8).digest()
