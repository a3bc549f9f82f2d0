"""Decoding of keys and values for display: schema lookups in this process, and the libraries in a worker process.

Anyone who may publish chooses the bytes. In a worker they can cost only bounded CPU time and memory, and a crash
affects one message.
"""

import contextlib
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable
from importlib.util import find_spec
from itertools import islice
from math import inf
from typing import Self

from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.gateway.schemas.framing import RESULTS, Decoded, Job, Schema, receive, schema_id_of, send
from corgi.gateway.schemas.registry import Registry

CPU_S = 2.0  # per message
TEXT_BYTES_MAX = 32 * MIB  # of one message as JSON
CALL_BYTES_MAX = 128 * MIB  # of all messages of a call as JSON
JOB_MESSAGES_MAX = 1_000
_SKIPPED = "the other messages have used up the time or memory for decoding"


class Decoder:
    """Decodes messages with the schemas of one registry. Calls block, and those of several threads take turns."""

    def __init__(self, url: str, *, text_bytes_max: int = TEXT_BYTES_MAX, cpu_s: float = CPU_S) -> None:
        """Raises CorgiError "invalid-argument" for a malformed URL, or if the libraries are not installed."""
        self._registry = Registry(url)
        if not all(map(find_spec, ("fastavro", "google"))) or not find_spec("google.protobuf"):
            hint = "in a checkout of Corgi, run: pip install '.[schemas]'"
            raise CorgiError(
                "invalid-argument", "a schema registry needs the packages fastavro and protobuf", hint=hint
            )
        self._text_bytes_max, self._cpu_s = text_bytes_max, cpu_s
        self._lock = threading.Lock()
        self._worker: subprocess.Popen[bytes] | None = None
        self._closed = False

    def decode(self, data: Iterable[bytes | None], *, timeout_s: float = inf) -> dict[bytes, Decoded]:
        """Return a result for each key or value that is in the wire format. After ``timeout_s``, no more are begun."""
        deadline = time.monotonic() + timeout_s
        messages = list(dict.fromkeys([one for one in data if one is not None and schema_id_of(one)]))
        found: dict[bytes, Decoded] = {}
        if messages and self._lock.acquire(timeout=-1 if timeout_s == inf else max(timeout_s, 0)):
            try:
                schemas = self._look_up(messages, found, deadline)
                self._run(deque([one for one in messages if schema_id_of(one) in schemas]), schemas, found, deadline)
            finally:
                self._lock.release()
        return {one: found.get(one) or Decoded(schema_id_of(one), reason=_SKIPPED) for one in messages}

    def close(self) -> None:
        """End the worker. A call in another thread returns soon."""
        self._closed = True
        if (worker := self._worker) is not None:
            worker.kill()
        with self._lock:
            self._end_worker()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _look_up(self, messages: list[bytes], found: dict[bytes, Decoded], deadline: float) -> dict[int, Schema]:
        """Return the schemas of these messages. Add a failure to ``found`` for each message that has none."""
        schemas: dict[int, Schema] = {}
        for message in messages:
            if self._closed or time.monotonic() >= deadline:
                break
            number = schema_id_of(message)
            try:
                schemas[number] = self._registry.schema(number)
            except CorgiError as error:
                found[message] = Decoded(number, reason=error.message)
        return schemas

    def _run(
        self, left: deque[bytes], schemas: dict[int, Schema], found: dict[bytes, Decoded], deadline: float
    ) -> None:
        """Add the worker's result for each message to ``found``, until the time or the space is used up."""
        unanswered = size = 0
        while left and not self._closed and size < CALL_BYTES_MAX and time.monotonic() < deadline:
            if not unanswered:
                unanswered = self._submit(left, schemas)
            assert self._worker is not None
            assert self._worker.stdout is not None
            message, decoded = left.popleft(), receive(self._worker.stdout, RESULTS)
            unanswered -= 1
            if decoded is None:
                self._end_worker()
                reason = f"decoding it takes more than {self._cpu_s:g} s, or crashes the decoder"
                unanswered, decoded = 0, Decoded(schema_id_of(message), reason=reason)
            found[message] = decoded
            size += len(decoded.text)
        if unanswered:
            self._end_worker()

    def _submit(self, left: deque[bytes], schemas: dict[int, Schema]) -> int:
        """Send the next messages to the worker, and return their number."""
        if self._worker is not None and self._worker.poll() is not None:
            self._end_worker()
        if self._worker is None:
            self._worker = subprocess.Popen(
                [sys.executable, "-P", "-m", "corgi.gateway.schemas.worker"],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True,
            )  # fmt: skip
        assert self._worker.stdin is not None
        messages = list(islice(left, JOB_MESSAGES_MAX))
        needed = {number: schemas[number] for number in map(schema_id_of, messages)}
        with contextlib.suppress(OSError):  # it has ended, which reading its answer will show
            send(self._worker.stdin, Job(needed, messages, self._text_bytes_max, self._cpu_s))
        return len(messages)

    def _end_worker(self) -> None:
        worker, self._worker = self._worker, None
        if worker is not None:
            worker.kill()
            worker.wait()
            for pipe in filter(None, (worker.stdin, worker.stdout)):
                with contextlib.suppress(OSError):  # unsent bytes cannot be flushed any more
                    pipe.close()
