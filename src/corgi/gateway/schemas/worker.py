"""The process that decodes messages. It reads jobs from stdin until that is closed, and writes results to stdout.

The system ends it when one message exceeds its CPU time, because compiled code cannot be interrupted in another way.
"""

import contextlib
import signal
import sys

from corgi.base.limits import MIB
from corgi.gateway.schemas.formats import decode
from corgi.gateway.schemas.framing import JOBS, receive, schema_id_of, send

MEMORY_BYTES_MAX = 1024 * MIB


def main() -> None:
    _limit_resources()
    while (job := receive(sys.stdin.buffer, JOBS)) is not None:
        for message in job.messages:
            _end_after(job.cpu_s)
            decoded = decode(job.schemas[schema_id_of(message)], message, job.text_bytes_max)
            _end_after(0)
            send(sys.stdout.buffer, decoded)


def _limit_resources() -> None:
    with contextlib.suppress(ImportError, ValueError, OSError):  # not every system has these limits
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))


def _end_after(cpu_s: float) -> None:
    """End the process with SIGPROF after this much CPU time. Zero cancels that."""
    if hasattr(signal, "setitimer"):
        signal.setitimer(signal.ITIMER_PROF, cpu_s)


if __name__ == "__main__":
    main()
