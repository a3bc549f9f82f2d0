"""The exit codes of the commands, including those after a signal."""

from corgi.base.exit_codes import Exit, exit_of

__all__ = ["INTERRUPTED", "TERMINATED", "Exit", "TerminatedError", "exit_of"]

INTERRUPTED = 130  # 128 + SIGINT, as in shells
TERMINATED = 143  # 128 + SIGTERM


class TerminatedError(KeyboardInterrupt):
    """Raised after SIGTERM has stopped a command gracefully, as Ctrl-C would."""
