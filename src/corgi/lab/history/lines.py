"""The JSON Lines format of histories: one struct for each type of line, and the encoder. ``loading`` reads the
format."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from corgi.lab.history.model import NEVER, State

VERSION = 1

type Name = Annotated[str, Meta(max_length=1000)]
type Number = Annotated[int, Meta(ge=0, le=2**31 - 1)]
type Offset = Annotated[int, Meta(ge=-1, le=2**63 - 1)]
type Position = Annotated[int, Meta(ge=0, le=2**63 - 1)]
type Time = Annotated[float, Meta(ge=-1.0, le=1e12)]
type Records = tuple[tuple[Position, str], ...]


class Line(msgspec.Struct, forbid_unknown_fields=True, tag_field="type", frozen=True, gc=False):
    """The base of all lines. The ``type`` field selects the subclass."""


class HistoryLine(Line, tag="history", frozen=True, gc=False):
    """The first line. ``software`` names the recorder and the system under test."""

    version: int
    software: str = ""
    dense: bool = True
    compacted: tuple[Name, ...] = ()


class SendLine(Line, tag="send", frozen=True, gc=False):
    process: Name
    topic: Name
    partition: Number
    values: Annotated[tuple[str, ...], Meta(min_length=1)]
    invoked: Time
    status: Literal["open", "ok", "failed", "unknown"]
    ended: Time = NEVER
    sequence: Position = 0
    ordered: bool = False
    offset: Offset = -1
    scheduled: Time = NEVER
    key: str | None = None
    tombstone: bool = False
    not_before: Time = NEVER


class ReadLine(Line, tag="read", frozen=True, gc=False):
    process: Name
    topic: Name
    partition: Number
    position: Position
    records: Records
    time: Time


class EndLine(Line, tag="end", frozen=True, gc=False):
    process: Name
    topic: Name
    partition: Number
    invoked: Time
    ended: Time
    end: Position


class HandleLine(Line, tag="handle", frozen=True, gc=False):
    group: Name
    process: Name
    topic: Name
    partition: Number
    key: str
    offset: Position
    started: Time
    ended: Time = NEVER
    outcome: Literal["done", "failed", "given-up"] = "done"


class ResultLine(Line, tag="result", frozen=True, gc=False):
    group: Name
    process: Name
    topic: Name
    partition: Number
    offset: Position
    values: tuple[str, ...]
    time: Time


class CheckpointLine(Line, tag="checkpoint", frozen=True, gc=False):
    group: Name
    topic: Name
    partition: Number
    offset: Position
    ranges: tuple[tuple[Position, Position], ...] = ()
    semantics: Literal["at_least_once", "at_most_once", "exactly_once"] = "at_least_once"
    start: Position = 0


class TransactionLine(Line, tag="transaction", frozen=True, gc=False):
    process: Name
    messages: Annotated[tuple[tuple[Name, Number, str], ...], Meta(min_length=1)]
    invoked: Time
    status: Literal["open", "ok", "failed", "unknown"]
    ended: Time = NEVER
    decided: Time = NEVER


class CallLine(Line, tag="call", frozen=True, gc=False):
    process: Name
    register: Name
    action: Literal["read", "write", "swap"]
    status: Literal["open", "ok", "refused", "failed", "unknown"]
    invoked: Time
    ended: Time = NEVER
    old: State = None
    new: State = None


class DrainLine(Line, tag="drain", frozen=True, gc=False):
    replica: str
    topic: Name
    partition: Number
    records: Records


class FaultLine(Line, tag="fault", frozen=True, gc=False):
    kind: Name
    target: str
    began: Time
    ended: Time = NEVER
    detail: str = ""
    gap_max_s: Annotated[float, Meta(ge=0)] | None = None
    skew_s: Annotated[float, Meta(ge=0)] | None = None


class LeaderLine(Line, tag="leader", frozen=True, gc=False):
    group: Number
    node: str
    time: Time


class HealedLine(Line, tag="healed", frozen=True, gc=False):
    time: Time


class UnfinishedLine(Line, tag="unfinished", frozen=True, gc=False):
    detail: str


AnyLine = (
    HistoryLine
    | SendLine
    | ReadLine
    | EndLine
    | HandleLine
    | ResultLine
    | CheckpointLine
    | TransactionLine
    | CallLine
    | DrainLine
    | FaultLine
    | LeaderLine
    | HealedLine
    | UnfinishedLine
)
KINDS = tuple(str(kind.__struct_config__.tag) for kind in AnyLine.__args__)
_ENCODER = msgspec.json.Encoder()


def encode_line(line: Line) -> bytes:
    """Return the line as JSON with a trailing newline. Fields with default values are included."""
    return _ENCODER.encode(line) + b"\n"
