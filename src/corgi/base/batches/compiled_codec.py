"""aiokafka's compiled codec of record batches, without the client around it.

``import aiokafka`` loads a whole Kafka client, which costs 12 MB and 0.1 s more than the codec alone (CPython 3.11).
So the codec is imported under empty placeholders for its parent packages, which are then removed. A program that
uses aiokafka itself imports the real packages as usual.

The module is private to aiokafka, so any release may move or change it. If it is missing, or encodes or decodes a
sample differently, this import fails.
"""

import importlib
import importlib.machinery
import importlib.util
import sys
import types
from collections.abc import Iterator
from typing import Protocol, cast
lazy from importlib.abc import Loader

from corgi.base.batches.batch import MAGIC
from corgi.base.cluster.command import Buffer

_NAME = "aiokafka.record._crecords.default_records"
_ERRORS = "aiokafka.errors"
_SAMPLE_RECORDS: list[tuple[int, int, bytes | None, bytes | None, list[tuple[str, bytes | None]]]] = [
    (0, 2_000, b"key", None, [("name", b"value"), ("empty", None)]),
    (1, 1_000, None, b"v", []),
]
_SAMPLE_BATCH = bytes.fromhex(
    "000000000000000000000056ffffffff0279a9f66b00000000000100000000000007d000000000000007d0000000000000"
    "00070008000000090000000236000000066b65790104086e616d650a76616c75650a656d707479011000cf0f0201027600"
)


class DecodedRecord(Protocol):
    """A record as returned by the codec. ``timestamp`` is in ms since the Unix epoch."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]


class Decoder(Protocol):
    """Parses the header immediately and the records during iteration. Checks bounds, but not the checksum."""

    def __iter__(self) -> Iterator[DecodedRecord]: ...


class Encoder(Protocol):
    """Builds one batch. The first record is accepted regardless of size; ``append`` returns None when full."""

    def append(
        self,
        offset: int,
        timestamp: int,
        key: Buffer | None,
        value: Buffer | None,
        headers: list[tuple[str, bytes | None]],
    ) -> object: ...

    def set_producer_state(self, producer_id: int, producer_epoch: int, base_sequence: int) -> None: ...

    def size(self) -> int: ...

    def build(self) -> bytearray: ...


class _Codec(Protocol):
    """The interface of the compiled module."""

    CorruptRecordException: type[Exception]

    def DefaultRecordBatch(self, buffer: Buffer) -> Decoder: ...  # noqa: N802

    def DefaultRecordBatchBuilder(  # noqa: N802
        self,
        magic: int,
        compression_type: int,
        is_transactional: int,
        producer_id: int,
        producer_epoch: int,
        base_sequence: int,
        batch_size: int,
    ) -> Encoder: ...


class _SharedErrors:
    """Import hook that gives a later ``import aiokafka`` the errors module that the codec already uses.

    A compiled module is initialised once per process. Without this hook the codec would go on raising the classes of
    the first import, which ``except aiokafka.errors.KafkaError`` does not catch.
    """

    def __init__(self, errors: types.ModuleType) -> None:
        self._errors = errors

    def find_spec(self, name: str, _path: object, _target: object = None, /) -> importlib.machinery.ModuleSpec | None:
        if name != _ERRORS:
            return None
        return importlib.machinery.ModuleSpec(name, cast("Loader", self), origin=self._errors.__file__)

    def create_module(self, _spec: object) -> types.ModuleType:
        return self._errors

    def exec_module(self, _module: types.ModuleType) -> None:
        """Do nothing: the module has been executed already."""


def _load_checked() -> _Codec:
    remedy = "Install another version of aiokafka, or upgrade Corgi."
    try:
        codec = _load()
        is_usable = _handles_sample(codec)
    except Exception as error:  # a changed module can fail in any way
        raise ImportError(f"aiokafka's record codec is unusable ({type(error).__name__}: {error}). {remedy}") from error
    if not is_usable:
        raise ImportError(f"aiokafka's record codec gives unexpected results. {remedy}")
    return codec


def _handles_sample(codec: _Codec) -> bool:
    """Use every part of the interface on a small sample, and return whether the results are right."""
    builder = codec.DefaultRecordBatchBuilder(MAGIC, 0, 0, -1, -1, -1, 100)
    refused = [builder.append(*record) is None for record in (*_SAMPLE_RECORDS, (2, 3_000, None, bytes(100), []))]
    builder.set_producer_state(7, 8, 9)
    size, batch = builder.size(), builder.build()
    records = [(r.offset, r.timestamp, r.key, r.value, r.headers) for r in codec.DefaultRecordBatch(memoryview(batch))]
    expected = [False, False, True], len(_SAMPLE_BATCH), bytearray, _SAMPLE_BATCH, _SAMPLE_RECORDS
    is_right = (refused, size, type(batch), bytes(batch), records) == expected
    return is_right and issubclass(codec.CorruptRecordException, Exception)


def _load() -> _Codec:
    if "aiokafka" not in sys.modules:
        spec = importlib.util.find_spec("aiokafka")
        if spec is not None and spec.submodule_search_locations:
            return _load_between_stand_ins(spec.submodule_search_locations[0])
    return importlib.import_module(_NAME)


def _load_between_stand_ins(folder: str) -> _Codec:
    for package, path in (
        ("aiokafka", folder),
        ("aiokafka.record", f"{folder}/record"),
        ("aiokafka.record._crecords", f"{folder}/record/_crecords"),
    ):
        module = types.ModuleType(package)
        module.__path__ = [path]
        sys.modules[package] = module
    try:
        return importlib.import_module(_NAME)
    finally:
        if _ERRORS in sys.modules:
            sys.meta_path.insert(0, _SharedErrors(sys.modules[_ERRORS]))
        for name in [name for name in sys.modules if name.partition(".")[0] == "aiokafka"]:
            del sys.modules[name]


_codec = _load_checked()
decoder = _codec.DefaultRecordBatch
encoder = _codec.DefaultRecordBatchBuilder
CorruptRecordError = _codec.CorruptRecordException
