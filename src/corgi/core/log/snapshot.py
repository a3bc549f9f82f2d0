"""Binary format of a snapshot: a header followed by checksummed sections (ADR 1, ADR 4).

``state.snapshots.snapshot`` defines the sections of the replicated state. The node-local sections, such as the
positions of slots in the node's log, are defined here. A file is complete if and only if it ends with the section
count.
"""

import re
import struct
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, starmap

import crc32c

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Position, Slot
from corgi.base.levels import Level
from corgi.base.limits import MIB
from corgi.base.ports import SnapshotName
from corgi.core.log.slots import Run, no_checksums

MAGIC = b"CORGISNP"
FORMAT_VERSION = 1
SLOTS = 16  # section kind: slot positions in the writing node's log, lengths and checksums, as little-endian columns
HOLDING = 17  # section kind: whether that node hosts the group, and from which position its records are valid
END = 0xFFFF  # section kind: the number of sections before it

_HEADER = struct.Struct(">8sHHQQI")
_SECTION = struct.Struct(">HHQI")  # kind, version, body length, CRC of these fields and the body
_SECTION_START = struct.Struct(">HHQ")
_RUN = struct.Struct("<QII")  # first slot, slots, flags
_WITH_CHECKSUMS = 1  # flag of a run; since levels.VALUE_CHECKSUMS
_WITH_NUMBERS = 2  # flag of a run; since levels.CHUNKS
_HOLDING = struct.Struct(">?Q")
_COUNT = struct.Struct(">Q")
_NAME = re.compile(r"([0-9a-f]{4})-([0-9a-f]{16})-([0-9a-f]{16})")

HEADER_BYTES = _HEADER.size
SECTION_HEADER_BYTES = _SECTION.size
SECTION_BYTES_MAX = 64 * MIB  # per section body, which a reader must buffer completely


def stem(name: SnapshotName) -> str:
    """Return the snapshot's file name, without the suffix."""
    return f"{name.group:04x}-{name.slot:016x}-{name.first_segment:016x}"


def name_of(text: str) -> SnapshotName | None:
    """Parse a file name produced by ``stem``. Return None if it is not one."""
    found = _NAME.fullmatch(text)
    if found is None:
        return None
    group, slot, first_segment = (int(part, 16) for part in found.groups())
    return SnapshotName(GroupId(group), Slot(slot), first_segment)


def encode_header(group: GroupId, slot: Slot, ballot: Ballot) -> bytes:
    """Encode the file header. ``ballot`` is that of the last applied epoch record."""
    fields = _HEADER.pack(MAGIC, FORMAT_VERSION, group, slot, ballot, 0)[:-4]
    return fields + crc32c.crc32c(fields).to_bytes(4, "big")


def encode_section(kind: int, chunks: Sequence[Buffer]) -> list[Buffer]:
    """Return a section's header followed by its body chunks, which are not copied."""
    length = sum(map(len, chunks))
    start = _SECTION_START.pack(kind, 1, length)
    crc = crc32c.crc32c(start)
    for chunk in chunks:
        crc = crc32c.crc32c(chunk, crc)
    return [start + crc.to_bytes(4, "big"), *chunks]


def encode_end(sections: int) -> list[Buffer]:
    return encode_section(END, [_COUNT.pack(sections)])


def encode_snapshot(
    group: GroupId,
    slot: Slot,
    ballot: Ballot,
    sections: Iterable[tuple[int, Sequence[Buffer]]],
    runs: Iterable[Run] = (),
    level: Level = levels.FIRST,
) -> Iterator[list[Buffer]]:
    """Yield a whole snapshot, section by section. ``level`` is the feature level of its state."""
    yield [encode_header(group, slot, ballot)]
    count = 0
    for section in chain(starmap(encode_section, sections), (encode_run(run, level) for run in storable(runs, level))):
        yield section
        count += 1
    yield encode_end(count)


def storable(runs: Iterable[Run], level: Level) -> Iterator[Run]:
    """Yield the runs in a form that the snapshots of this feature level have."""
    for run in runs:
        yield from (run,) if run.numbers is None or level >= levels.CHUNKS else run.singles()


def encode_run(run: Run, level: Level) -> list[Buffer]:
    """Encode a SLOTS section for a state at this feature level."""
    columns, flags = [run.positions, run.lengths], 0
    if level >= levels.VALUE_CHECKSUMS:
        columns, flags = [*columns, run.checksums], _WITH_CHECKSUMS
    if run.numbers is not None:
        columns, flags = [*columns, run.numbers], flags | _WITH_NUMBERS
    if sys.byteorder != "little":
        columns = [column[:] for column in columns]
        for column in columns:
            column.byteswap()
    head = _RUN.pack(run.first, len(run.positions), flags)
    return encode_section(SLOTS, [head, *(memoryview(column).cast("B") for column in columns)])


def encode_holding(void_before: Position, *, absent: bool) -> list[Buffer]:
    """Encode the section for a group that this node has dropped. Its records before ``void_before`` are ignored."""
    return encode_section(HOLDING, [_HOLDING.pack(absent, void_before)])


def decode_holding(body: Buffer) -> tuple[bool, Position]:
    """Return (absent, void_before). Raises CorgiError "snapshot-damaged"."""
    if len(body) != _HOLDING.size:
        raise _damaged("the holding section has the wrong size")
    absent, void_before = _HOLDING.unpack(body)
    return absent, void_before


def decode_run(body: Buffer) -> Run:
    """Decode a SLOTS section. Raises CorgiError "snapshot-damaged"."""
    if len(body) < _RUN.size:
        raise _damaged("a slot table is too short")
    first, count, flags = _RUN.unpack_from(body)
    codes = "qI" + "I" * bool(flags & _WITH_CHECKSUMS) + "q" * bool(flags & _WITH_NUMBERS)
    columns = [array(code) for code in codes]
    if len(body) != _RUN.size + count * sum(column.itemsize for column in columns):
        raise _damaged("a slot table does not have its declared size")
    at = _RUN.size
    for column in columns:
        column.frombytes(body[at : at + count * column.itemsize])
        at += count * column.itemsize
        if sys.byteorder != "little":
            column.byteswap()
    checksums = columns[2] if flags & _WITH_CHECKSUMS else no_checksums(count)
    return Run(Slot(first), columns[0], columns[1], checksums, columns[-1] if flags & _WITH_NUMBERS else None)


def decode_header(content: Buffer) -> tuple[GroupId, Slot, Ballot]:
    """Return (group, slot, ballot). Raises CorgiError "snapshot-damaged" or "unsupported-version"."""
    if len(content) < HEADER_BYTES:
        raise _damaged("it ends inside its header")
    magic, version, group, slot, ballot, crc = _HEADER.unpack_from(content)
    if magic != MAGIC or crc32c.crc32c(content[: HEADER_BYTES - 4]) != crc:
        raise _damaged("its header is invalid")
    if version != FORMAT_VERSION:
        raise CorgiError("unsupported-version", f"a snapshot has format {version}, not {FORMAT_VERSION}")
    return GroupId(group), Slot(slot), Ballot(ballot)


class SectionReader:
    """Incremental parser that returns the verified sections of a snapshot as its bytes arrive.

    Raises CorgiError "snapshot-damaged" for a corrupt section, and "unsupported-version" for an unknown format.
    """

    def __init__(self) -> None:
        self.ended = False
        self._number = 0

    def take(self, content: memoryview, at: int) -> tuple[int, memoryview, int] | None:
        """Return (kind, body, next offset) of the section at ``at``, or None if it is incomplete or the END section."""
        if self.ended or at + _SECTION.size > len(content):
            return None
        kind, version, length, crc = _SECTION.unpack_from(content, at)
        start = at + _SECTION.size
        if length > SECTION_BYTES_MAX:
            raise _damaged(f"section {self._number} declares {length} bytes")
        if length > len(content) - start:
            return None
        body = content[start : start + length]
        if crc32c.crc32c(body, crc32c.crc32c(content[at : at + _SECTION_START.size])) != crc:
            raise _damaged(f"section {self._number} fails its checksum")
        if version != 1:
            raise CorgiError("unsupported-version", f"section {self._number} of a snapshot has version {version}")
        if kind == END:
            if length != _COUNT.size or _COUNT.unpack(body)[0] != self._number:
                raise _damaged("its section count is wrong")
            self.ended = True
            return None
        self._number += 1
        return kind, body, start + length


def read_sections(content: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Yield (kind, body) for each section of a complete snapshot, as views. Raises like ``SectionReader``."""
    reader, at = SectionReader(), HEADER_BYTES
    while (found := reader.take(content, at)) is not None:
        kind, body, at = found
        yield kind, body
    if not reader.ended:
        raise _damaged("it ends too early")


def _damaged(what: str) -> CorgiError:
    return CorgiError("snapshot-damaged", f"a snapshot is damaged: {what}")
