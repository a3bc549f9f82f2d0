"""What a unit's next owner needs besides the checkpoint: attempt counts and parked keys. It is the cursor's metadata.

The notes name the version of the cursor that they were committed with. So a reset, or a commit of a consumer that only
passes the metadata on, makes them void.
"""

from __future__ import annotations

from base64 import b85decode, b85encode
from typing import NamedTuple

import msgspec

from corgi.client.core.attempt_counts import AttemptCounts, Count
from corgi.client.core.parked_keys import ParkedKeys, Unfinished
from corgi.client.core.progress import Progress
from corgi.wire.group_bounds import METADATA_CHARS_MAX

COUNTS_MAX = 100  # the oldest messages keep their counts; the others would start again at 1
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


NO_NOTES = UnitNotes()
_decode = msgspec.msgpack.Decoder(tuple[int, UnitNotes]).decode


def notes_of(offset: int, progress: Progress, counts: AttemptCounts, parked: ParkedKeys) -> UnitNotes:
    """Return the notes for a checkpoint at ``offset``."""
    oldest = counts.unfinished(progress)[:COUNTS_MAX] if counts.by_offset else []
    is_parked = parked.end > offset
    if not oldest and not is_parked:
        return NO_NOTES
    unfinished = parked.unfinished(progress) if is_parked else []
    return UnitNotes(
        offset,
        tuple([(at - offset, count) for at, count in oldest]),
        max(0, parked.end - offset),
        tuple([(at - offset, digest) for at, digest in unfinished]),
    )


def encode_notes(notes: UnitNotes, version: int) -> str:
    """Return the metadata for a commit that creates this version of its cursor."""
    text = PREFIX + b85encode(msgspec.msgpack.encode((version, notes))).decode()
    return encode_notes(notes._replace(counts=()), version) if len(text) > METADATA_CHARS_MAX and notes.counts else text


def decode_notes(metadata: str, version: int) -> UnitNotes:
    """Return the notes in the metadata of a cursor with this version, if it has valid ones."""
    if not metadata.startswith(PREFIX):
        return NO_NOTES
    try:
        written_for, notes = _decode(b85decode(metadata.removeprefix(PREFIX)))
    except ValueError:  # a Kafka client can commit any text
        return NO_NOTES
    return notes if written_for == version else NO_NOTES
