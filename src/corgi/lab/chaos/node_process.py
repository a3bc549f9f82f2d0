"""A node like ``corgi server`` whose disk, clock, descriptors, resolver and log output can fail without privileges.

Usage: ``python -m corgi.lab.chaos.node_process [--in-namespace PATH] --config FILE --output json --stop-with-stdin
[--bootstrap | --rejoin]``

After ``--unit-command``, the arguments are those of a systemd unit, and go to the ``corgi`` program unchanged.

Its log segments are small, so that a short run fills, seals and recycles many of them. It reads the current faults at
startup and on each SIGURG from FILE with the suffix ``.disk``, as JSON with the fields of ``FaultSettings``.
"""

import asyncio
import contextlib
import errno
import json
import runpy
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple, override
from unittest import mock

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.lab.chaos.namespace import enter
from corgi.lab.chaos.process_faults import leaking_descriptors, resolve, unread_output
from corgi.server import logs
from corgi.server.assemble import Mode
from corgi.server.config import ServerConfig, load
from corgi.server.run import run_node
from corgi.server.runtime import drive, preparer
from corgi.server.runtime.clock import MonotonicClock
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.peer_dialer import PeerDialer
from corgi.server.runtime.segments import make_segment
from corgi.server.runtime.syncer import Done, Syncer, Written, best_syncer

SEGMENT_BYTES = 2 * MIB
BATCH_BYTES = MIB // 2
SPARE_BYTES = MIB // 2
HUNG_POLL_S = 0.02
CHANGED = signal.SIGURG  # a node ignores SIGUSR1 and SIGUSR2
SUFFIX = ".disk"
IN_NAMESPACE = "--in-namespace"
UNIT_COMMAND = "--unit-command"


class FaultSettings(NamedTuple):
    """The faults that a node applies to itself."""

    slow_s: float = 0.0  # added to each write of the log
    disk_bytes_per_s: int = 0  # the throughput of the log; 0 is no limit
    hung: bool = False  # no write of the log begins
    full: bool = False
    clock_ms: int = 0
    no_files: bool = False
    blocked_log: bool = False
    unresolved: Sequence[int] = ()  # the nodes whose names do not resolve


class InjectedFaults:
    """The current faults."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._applied = contextlib.ExitStack()
        self.settings = FaultSettings()
        self.read()
        signal.signal(CHANGED, self._signalled)

    def read(self) -> None:
        self._applied.close()  # first, because reading needs a descriptor
        if self._path.exists():
            self.settings = FaultSettings(**json.loads(self._path.read_text(encoding="utf-8")))
        if self.settings.blocked_log:
            self._applied.enter_context(unread_output())
            logs.warning("chaos-log-blocked")  # on the event loop's thread, which must not wait for it
        if self.settings.no_files:
            self._applied.enter_context(leaking_descriptors())

    def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
        return resolve(self.settings.unresolved, *arguments, **options)

    def make_segment(self, *arguments: Any) -> None:
        """Call ``runtime.segments.make_segment``, unless the disk is set to be full."""
        if self.settings.full:
            raise OSError(errno.ENOSPC, "No space left on device (injected by corgi chaos)")
        make_segment(*arguments)

    def _signalled(self, number: int, frame: FrameType | None) -> None:
        self.read()


class WrongClock(MonotonicClock):
    """The machine's clock with the injected offset. Only wall time is affected, since monotonic clocks cannot be
    set."""

    __slots__ = ("_faults",)

    def __init__(self, faults: InjectedFaults) -> None:
        self._faults = faults

    @override
    def wall_ms(self) -> int:
        return super().wall_ms() + self._faults.settings.clock_ms


class SlowSyncer:
    """A syncer that delays each write by the injected latency, and for as long as the disk hangs."""

    def __init__(self, loop: asyncio.AbstractEventLoop, faults: InjectedFaults) -> None:
        self._loop = loop
        self._faults = faults
        self._inner: Syncer = best_syncer(loop)
        self._timer: asyncio.TimerHandle | None = None
        self.name = self._inner.name

    def write(
        self, fd: int, buffers: Sequence[Buffer], offset: int, done: Done, *, sync: bool = True, written: Written = None
    ) -> None:
        write = partial(self._inner.write, fd, buffers, offset, done, sync=sync, written=written)
        settings = self._faults.settings
        delay_s = settings.slow_s
        if settings.disk_bytes_per_s:
            delay_s += sum(map(len, buffers)) / settings.disk_bytes_per_s
        if delay_s:
            self._timer = self._loop.call_later(delay_s, write)
        else:
            self._unless_hung(write)

    def _unless_hung(self, write: Callable[[], None]) -> None:
        if self._faults.settings.hung:
            self._timer = self._loop.call_later(HUNG_POLL_S, self._unless_hung, write)
        else:
            write()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._inner.close()


def main(arguments: list[str]) -> int:
    if IN_NAMESPACE in arguments:
        enter(arguments[arguments.index(IN_NAMESPACE) + 1])
    config = Path(arguments[arguments.index("--config") + 1])
    faults = InjectedFaults(config.with_suffix(SUFFIX))
    disk = DiskOptions(
        segment_bytes=SEGMENT_BYTES,
        batch_bytes_max=BATCH_BYTES,
        retry_s=0.2,
        spare_bytes=SPARE_BYTES,
        make_syncer=lambda loop: SlowSyncer(loop, faults),
    )

    def run(settings: ServerConfig, mode: Mode, **_: object) -> int:
        return run_node(settings, mode, software="corgi chaos", on_ready=_ready, stop_with_stdin=True, disk=disk)

    with (
        mock.patch.object(preparer, "make_segment", faults.make_segment),
        mock.patch.object(drive, "MonotonicClock", partial(WrongClock, faults)),
        mock.patch.object(socket, "getaddrinfo", faults.getaddrinfo),
    ):
        PeerDialer.follows_moves = UNIT_COMMAND in arguments  # a node's real address would bypass the proxies
        if UNIT_COMMAND in arguments:
            sys.argv[1:] = arguments[arguments.index(UNIT_COMMAND) + 1 :]
            with mock.patch("corgi.server.run.run_node", run):
                runpy.run_module("corgi", run_name="__main__")  # raises SystemExit
        flags = {"--bootstrap": Mode.BOOTSTRAP, "--rejoin": Mode.REJOIN}
        mode = next((flags[word] for word in arguments if word in flags), Mode.CONTINUE)
        return run(load(config, {}, {})[0], mode)


def _ready(fields: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except CorgiError as error:
        sys.stderr.write(f"error: {error.message} [{error.code}]\n")
        sys.exit(1)
