"""The client reads the records of `__checkpoints` as the nodes write them."""

import msgspec
import pytest
from msgspec.inspect import IntType, StrType, TupleType, VarTupleType, type_info

from corgi import Message
from corgi.base.records import decode_batch
from corgi.client.trace import history
from corgi.core.state.consumers import cursors
from corgi.core.state.queues import settlement_records, trace_notes


def shape(kind: msgspec.inspect.Type) -> object:
    """Return a type without its constraints."""
    if isinstance(kind, TupleType):
        return [shape(item) for item in kind.item_types]
    if isinstance(kind, VarTupleType):
        return shape(kind.item_type), ...
    return type(kind) if isinstance(kind, IntType | StrType) else kind


def fields(struct: type) -> list[object]:
    return [(field.name, shape(field.type), field.default) for field in type_info(struct).fields]


@pytest.mark.parametrize(
    ("read", "written"),
    [
        (history.CheckpointKey, cursors.CheckpointKey),
        (history.Checkpoint, trace_notes.DetailedCheckpoint),
        (history.Settlement, settlement_records.Settlement),
        (history.TraceNote, trace_notes.TraceNote),
    ],
)
def test_client_declares_the_leading_fields(read: type, written: type) -> None:
    assert fields(read) == fields(written)[: len(fields(read))]


def test_key_kinds_agree() -> None:
    assert (history.SETTLEMENT, history.TRACE_NOTE) == (cursors.SETTLEMENT, trace_notes.TRACE_NOTE)


def test_checkpoint_is_read_and_deletion_is_skipped() -> None:
    def read(record: cursors.CheckpointRecord | None) -> history.HistoryRecord | None:
        [stored] = decode_batch(cursors.encode_checkpoint(cursors.CursorKey("g", 7, 1, 0), record, 5))
        return history.read_history(Message(timestamp=5, key=stored.key, value=stored.value))

    found = read(cursors.CheckpointRecord(2, "m", 40))
    assert found == (5, history.CheckpointKey(1, "g", 7, 1, 0), history.Checkpoint(2, "m", 40))
    assert read(None) is None
    assert history.read_history(Message(key=b"\xc1", value=b"")) is None
