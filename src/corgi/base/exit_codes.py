"""Exit codes of the commands, and the mapping from error codes to exit codes."""

from enum import IntEnum

from corgi.base.errors import CorgiError


class Exit(IntEnum):
    """Documented in docs/reference/cli.md; never renumbered."""

    OK = 0
    FAILURE = 1  # the operation failed
    USAGE = 2  # invalid arguments or configuration
    UNHEALTHY = 3  # the cluster replied, but is unhealthy
    DENIED = 4  # not allowed
    UNREACHABLE = 5  # no node answered
    UNFINISHED = 6  # a submitted job has not ended
    NO_RESULT = 7  # a submitted job has ended without a result


_EXIT_OF_CODE = {
    "invalid-argument": Exit.USAGE,
    "invalid-configuration": Exit.USAGE,
    "invalid-topic-name": Exit.USAGE,
    "no-quorum": Exit.UNHEALTHY,
    "recovering": Exit.UNHEALTHY,
    "log-damaged": Exit.UNHEALTHY,
    "permission-denied": Exit.DENIED,
    "authentication-failed": Exit.DENIED,
    "unsafe-listener": Exit.DENIED,
    "producer-fenced": Exit.DENIED,
    "tls-failed": Exit.DENIED,
    "tls-required": Exit.DENIED,
    "certificate-refused": Exit.DENIED,
    "unreachable": Exit.UNREACHABLE,
}


def exit_of(error: CorgiError) -> Exit:
    """Return the exit code for a command that failed with ``error``."""
    return _EXIT_OF_CODE.get(error.code, Exit.FAILURE)
