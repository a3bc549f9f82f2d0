"""What a unit's next owner needs besides the checkpoint: attempt counts and parked keys. It is the cursor's metadata.

The notes have a digest of their checkpoint. So they are void once a consumer that only passes the metadata on has moved
it, and in a copy of the topic that lacks some of its messages.
"""

from base64 import b85decode, b85encode
from hashlib import blake2b
from operator import itemgetter
from typing import NamedTuple

import msgspec

from corgi.client.core.attempt_counts import AttemptCounts, Count
from corgi.client.core.parked_keys import PARKED_MAX, ParkedKeys, Unfinished
from corgi.client.core.progress import Progress, Range
from corgi.wire.group_bounds import METADATA_CHARS_MAX

COUNTS_MAX = 100  # suspects and the oldest messages keep their counts; the others would start again at 1
LABEL_CHARS_MAX = 64
PREFIX = "corgi-notes:"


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

    def shortened(self) -> UnitNotes:
        """Return the part that is stored. It ends at the first parked key that does not fit."""
        parked = sorted(self.parked, key=itemgetter(0))
        end = min([self.parked_end, *[at for at, _ in parked[PARKED_MAX:]]])
        return UnitNotes(self.base, self.counts[:COUNTS_MAX], end, tuple(parked[:PARKED_MAX]))


NO_NOTES = UnitNotes()
Checkpoint = tuple[int, tuple[Range, ...]]
_decode = msgspec.msgpack.Decoder(tuple[bytes, UnitNotes]).decode


def notes_of(checkpoint: Checkpoint, progress: Progress, counts: AttemptCounts, parked: ParkedKeys) -> UnitNotes:
    """Return the notes for a checkpoint."""
    base, ranges = checkpoint
    oldest = counts.unfinished(progress) if counts.by_offset else []
    parked_end = min(parked.end, ranges[-1][1]) if ranges else base
    if not oldest and parked_end <= base:
        return NO_NOTES
    unfinished = parked.unfinished(progress) if parked_end > base else []
    return UnitNotes(
        base,
        tuple([(at - base, count) for at, count in oldest]),
        max(0, parked_end - base),
        tuple([(at - base, digest) for at, digest in unfinished]),
    )


def encode_notes(notes: UnitNotes, checkpoint: Checkpoint, label: str = "") -> str:
    """Return the metadata for a commit of this checkpoint. It begins with the ``label``, unless that is long."""
    label = label if len(label) <= LABEL_CHARS_MAX else ""
    text = label + PREFIX + b85encode(msgspec.msgpack.encode((_digest(checkpoint), notes.shortened()))).decode()
    is_too_long = len(text) > METADATA_CHARS_MAX and notes.counts
    return encode_notes(notes._replace(counts=()), checkpoint, label) if is_too_long else text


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
