"""The duties of process 1, which ``corgi`` is in a container.

The kernel discards signals that process 1 does not handle, and makes it the parent of every orphan. So process 1 only
forwards signals and collects exited processes. The command runs in its child, where signals act as they do anywhere.
"""

import os
import signal

_FORWARDED = ("SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGABRT")
_SI_KERNEL = 0x80  # the si_code of a signal that no process has sent


def fork_command() -> None:
    """Return in a child process. The calling process exits when the child does, with its status."""
    awaited = {signal.SIGCHLD, *(signal.Signals[name] for name in _FORWARDED)}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it were ignored, the child's status would be lost
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if command := os.fork():
        os._exit(_supervise(command, awaited))
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _supervise(command: int, awaited: set[signal.Signals]) -> int:
    """Return the command's exit code once it has ended, or 128 plus the signal that killed it."""
    while True:
        received = signal.sigwaitinfo(awaited)
        if received.si_signo != signal.SIGCHLD:
            if not _is_keystroke(received):
                os.kill(command, received.si_signo)
        elif (code := _collect(command)) is not None:
            return code if code >= 0 else 128 - code


def _is_keystroke(received: signal.struct_siginfo) -> bool:
    """Return whether a terminal sent the signal. The command has then received it too, and would count it twice."""
    return received.si_code == _SI_KERNEL and received.si_signo in (signal.SIGINT, signal.SIGQUIT)


def _collect(command: int) -> int | None:
    """Collect the processes that have exited. Return the command's exit code if it is among them."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == command:
            return os.waitstatus_to_exitcode(status)
        if not pid:
            return None
