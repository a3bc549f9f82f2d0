"""The fallback codec agrees with the compiled one, and replaces it when that is missing or has changed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base import compiled_codec, python_codec
from corgi.base.batch import ATTRIBUTE_LOG_APPEND_TIME, ATTRIBUTES_AT, HEADER_BYTES, MAGIC
from corgi.base.records import TIMESTAMP_MAX, encode_batch

pytestmark = pytest.mark.long


FIELDS = st.none() | st.binary(max_size=200)
HEADERS = st.lists(st.tuples(st.text(max_size=5), FIELDS), max_size=3)
RECORDS = st.lists(st.tuples(st.integers(0, TIMESTAMP_MAX - 1), FIELDS, FIELDS, HEADERS), min_size=1, max_size=6)
SAMPLE = [(b"key", b"value", [("name", b"x")], 1_000), (None, bytes(200), [], 900)]


def built(encoder: Any, records: list[Any], bytes_max: int) -> bytearray:
    builder = encoder(MAGIC, 0, 1, 5, 6, 7, bytes_max)
    for offset, record in enumerate(records):
        if builder.append(offset, *record) is None:
            break
    return builder.build()


def decoded(decoder: Any, batch: bytes | bytearray) -> list[Any]:
    return [(one.offset, one.timestamp, one.key, one.value, one.headers) for one in decoder(batch)]


def test_compiled_codec_is_in_use() -> None:
    assert compiled_codec.decoder.__module__.startswith("aiokafka.")


@given(RECORDS, st.integers(HEADER_BYTES, 600), st.booleans())
def test_codecs_agree(records: list[Any], bytes_max: int, log_time: bool) -> None:
    batch = built(python_codec.DefaultRecordBatchBuilder, records, bytes_max)
    assert batch == built(compiled_codec.encoder, records, bytes_max)
    batch[ATTRIBUTES_AT] |= ATTRIBUTE_LOG_APPEND_TIME * log_time
    assert decoded(python_codec.DefaultRecordBatch, batch) == decoded(compiled_codec.decoder, batch)


def test_codecs_agree_on_what_fits() -> None:
    for bytes_max in range(HEADER_BYTES, 100):
        arguments = [(0, None, b"v", [])] * 5, bytes_max
        assert built(python_codec.DefaultRecordBatchBuilder, *arguments) == built(compiled_codec.encoder, *arguments)


def test_truncated_or_padded_batch_is_refused() -> None:
    batch = encode_batch(SAMPLE)
    for damaged in (*[batch[:size] for size in range(len(batch))], batch + b"\0"):
        with pytest.raises(python_codec.CorruptRecordException):
            decoded(python_codec.DefaultRecordBatch, damaged)


@given(st.binary(max_size=40))
def test_random_records_raise_only_value_errors(records: bytes) -> None:
    try:
        found = decoded(python_codec.DefaultRecordBatch, encode_batch(SAMPLE)[:HEADER_BYTES] + records)
    except ValueError:
        return
    assert len(found) == len(SAMPLE)


@pytest.mark.parametrize(
    "record", [(0, "key", None, []), (0, None, 5, []), (0.5, None, None, []), (2**63, None, None, []),
               (0, None, None, [(b"name", None)]), (0, None, None, [("name", "text")]), (0, None, None, [("name",)])]
)  # fmt: skip
def test_wrong_types_are_refused(record: Any) -> None:
    with pytest.raises((TypeError, ValueError, OverflowError)):
        built(python_codec.DefaultRecordBatchBuilder, [record], 1_000)


CHANGED = """
from corgi.base.python_codec import *
class DefaultRecordBatchBuilder(DefaultRecordBatchBuilder):
    def append(self, offset, timestamp, {parameters}):
        return super().append(offset, timestamp, key, value, headers)
"""
PROGRAM = f"""
from corgi.base.records import decode_batch, encode_batch
batch = encode_batch({SAMPLE!r}, codec="gzip")
print(batch.hex(), decode_batch(batch)[0].value.decode())
"""


@pytest.mark.parametrize(
    ("module", "problem"),
    [
        (None, "ModuleNotFoundError"),
        (CHANGED.format(parameters="key, value, headers, added"), "TypeError"),
        (CHANGED.format(parameters="value, key, headers"), "unexpected results"),
    ],
    ids=["missing", "new parameter", "swapped parameters"],
)
def test_unusable_module_is_replaced(tmp_path: Path, module: str | None, problem: str) -> None:
    folder = tmp_path / "aiokafka" / "record" / "_crecords"
    folder.mkdir(parents=True)
    (tmp_path / "aiokafka" / "__init__.py").touch()
    if module is not None:
        (folder / "default_records.py").write_text(module)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *filter(None, sys.path)])}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.split() == [encode_batch(SAMPLE, codec="gzip").hex(), "value"]
    assert "much slower record codec" in done.stderr
    assert problem in done.stderr
