"""The child process of `corgi server --processes`.

It reads a ``ChildSpec`` from stdin and writes ``Report`` lines to stdout. It stops when stdin closes, which means
that its parent has exited.
"""

import contextlib
import os
import sys
from typing import Any

import msgspec

from corgi.base.errors import Code, CorgiError
from corgi.server.assemble import Loss, Mode
from corgi.server.config import ServerConfig
from corgi.server.run import run_node


class ChildSpec(msgspec.Struct, frozen=True):
    """The arguments of ``run_node``."""

    config: ServerConfig
    mode: Mode
    software: str
    accept_loss: Loss | None


_decode_child_spec = msgspec.json.Decoder(ChildSpec).decode


class Report(msgspec.Struct, frozen=True):
    """The node's readiness information, or the error that stopped it."""

    ready: dict[str, Any] | None = None
    code: Code = "closed"
    message: str = ""
    hint: str = ""


def main() -> int:
    order = _decode_child_spec(sys.stdin.buffer.readline())
    try:
        return run_node(
            order.config,
            order.mode,
            software=order.software,
            on_ready=lambda ready: _report(Report(ready)),
            stop_with_stdin=True,
            accept_loss=order.accept_loss,
        )
    except CorgiError as error:
        _report(Report(None, error.code, error.message, error.hint))
        return 1


def _report(report: Report) -> None:
    with contextlib.suppress(BrokenPipeError):  # the parent has exited
        os.write(sys.stdout.fileno(), msgspec.json.encode(report) + b"\n")


if __name__ == "__main__":
    sys.exit(main())
