"""A fork server that starts Corgi's processes without importing Corgi again, which takes a second of CPU time each.

``install`` changes how ``subprocess.Popen`` starts ``python -m corgi ...``. The new process gets the same arguments,
environment, folder, network namespace and standard streams. It is a child of the caller, so exit codes work as usual.
Anything else starts normally: other programs, commands in shell scripts, the children of a forked process, and a
process whose interpreter settings would differ from the server's.

A forked process cannot show a missing or slow import, or an error while Python destroys the modules. Tests of
those use the ``real_processes`` marker.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import inspect
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from typing import Any

PROGRAMS = ("corgi", "corgi.lab.chaos.node_process", "corgi.lab.chaos.client_process")
PRELOADED = (
    "corgi.cli.main",
    "corgi.cli.programs.server",
    "corgi.cli.connection",
    "corgi.server.processes",
    "corgi.server.relocation",
    "corgi.client.blocking.corgi",
    "numpy",
    "uvloop",
    *PROGRAMS[1:],
)
READ_AT_START = ("PYTHON", "LANG", "LC_", "TZ")  # prefixes of environment variables
UNSUPPORTED = ("executable", "preexec_fn", "pass_fds", "shell", "gid", "gids", "uid")
REQUEST_BYTES_MAX = 1 << 17
PR_SET_CHILD_SUBREAPER = 36


def import_corgi_eagerly() -> None:
    """Resolve Corgi's ``lazy`` imports at once. One that is first used during a test could keep that test's mock."""
    sys.set_lazy_imports_filter(lambda importer, *_: not (importer or "").startswith("corgi."))


class ForkServer:
    """The client's side. The server starts with the first request, and exits when this process does."""

    def __init__(self) -> None:
        self.enabled = True
        self._environment = dict(os.environ)
        self._conditions = _conditions(os.environ)
        self._lock = threading.Lock()
        self._channel: socket.socket | None = None

    def install(self) -> None:
        execute = subprocess.Popen._execute_child  # type: ignore[attr-defined]
        signature = inspect.signature(execute)

        def execute_or_fork(process: Any, *arguments: Any) -> None:
            given = signature.bind(process, *arguments).arguments
            if not self._supports(given):
                execute(process, *arguments)
                return
            process.pid = self._fork(given)
            process._child_created = True
            process._close_pipe_fds(
                *(given[end] for end in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
            )

        subprocess.Popen._execute_child = execute_or_fork  # type: ignore[attr-defined]

    def _supports(self, given: Mapping[str, Any]) -> bool:
        words = given["args"]
        return (
            self.enabled
            and isinstance(words, list | tuple)
            and list(words[:3]) in [[sys.executable, "-m", program] for program in PROGRAMS]
            and not any(given[name] for name in UNSUPPORTED)
            and (given["umask"], given["process_group"]) == (-1, -1)
            and not any(map(os.isatty, _streams(given)))
            and _conditions(_environment(given)) == self._conditions
        )

    def _fork(self, given: Mapping[str, Any]) -> int:
        request = {
            "words": list(map(os.fsdecode, given["args"][2:])),
            "environment": {name: os.fsdecode(value) for name, value in _environment(given).items()},
            "folder": os.path.abspath(given["cwd"] or "."),
            "new_session": given["start_new_session"],
            "namespace": f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net",
        }
        prctl = ctypes.CDLL(None).prctl
        reading, writing = os.pipe()
        with self._lock, open(reading, "rb") as reply, open(writing, "wb") as theirs:
            self._channel = self._channel or self._start()
            prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # the server orphans the process, so it becomes our child
            try:
                socket.send_fds(self._channel, [json.dumps(request).encode()], [*_streams(given), writing])
                theirs.close()
                return int(reply.read())
            finally:
                prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command, pipe = [sys.executable, "-P", __file__, str(theirs.fileno())], subprocess.PIPE
            # Its streams are pipes, so that Python treats those of its children as neither terminals nor seekable.
            server = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=pipe, pass_fds=[theirs.fileno()], env=self._environment
            )
        atexit.register(server.communicate)
        atexit.register(ours.close)
        assert ours.recv(1), server.communicate()[1].decode()
        return ours


def _streams(given: Mapping[str, Any]) -> list[int]:
    return [own if given[name] == -1 else given[name] for own, name in enumerate(("p2cread", "c2pwrite", "errwrite"))]


def _environment(given: Mapping[str, Any]) -> Mapping[str, Any]:
    return os.environ if given["env"] is None else given["env"]


def _conditions(environment: Mapping[str, Any]) -> object:
    """Return what a forked process cannot change."""
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}


def _serve(channel: socket.socket) -> None:
    """Fork a process for each request. It returns only in such a process, which is then ready to run ``sys.argv``."""
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # numpy must start no threads in a process that forks
    import_corgi_eagerly()
    for name in PRELOADED:
        importlib.import_module(name)
    for name in PROGRAMS[1:]:
        del sys.modules[name]  # it runs again as __main__
    sys.modules["corgi.cli.main"].build("server").parse_args(["server", "--config", "node.toml"])  # fills caches
    gc.collect()
    gc.freeze()
    _skip_first_unfreeze()
    channel.send(b"1")
    while True:
        content, descriptors, _, _ = socket.recv_fds(channel, REQUEST_BYTES_MAX, 4)
        if not content:
            os._exit(0)
        if parent := os.fork():
            os.waitpid(parent, 0)
        elif os.fork():
            os._exit(0)
        else:
            channel.close()
            _become(json.loads(content), descriptors)
            return
        for descriptor in descriptors:  # the reply ends only now that the caller has adopted the process
            os.close(descriptor)


def _skip_first_unfreeze() -> None:
    """Keep the preloaded modules out of the full collection with which a node starts.

    They hold no garbage, and scanning them would copy all their pages into each forked process.
    """
    unfreeze = gc.unfreeze

    def restore() -> None:
        gc.unfreeze = unfreeze

    gc.unfreeze = restore


def _become(request: Mapping[str, Any], descriptors: list[int]) -> None:
    *streams, reply = descriptors
    for own, descriptor in enumerate(streams):
        os.dup2(descriptor, own)
    if request["new_session"]:
        os.setsid()
    if os.readlink(request["namespace"]) != os.readlink("/proc/self/ns/net"):
        importlib.import_module("corgi.lab.chaos.namespace").enter(request["namespace"])
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv = request["words"]
    os.write(reply, b"%d" % os.getpid())
    for descriptor in descriptors:
        os.close(descriptor)


def _exit_without_teardown(outcome: list[object]) -> None:
    """End a process that has called ``sys.exit`` with a number, before Python destroys its modules.

    That would copy every page that it shares with the server, and cost as much as its start.
    """
    with contextlib.suppress(OSError, ValueError):  # Python then reports the stream that cannot be flushed
        if outcome and isinstance(outcome[0], int):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(outcome[0])


def _main() -> None:
    outcome: list[object] = []
    atexit.register(_exit_without_teardown, outcome)  # the first handler runs last, after all threads have ended
    _serve(socket.socket(fileno=int(sys.argv[1])))
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as ending:
        outcome.append(ending.code)
        raise


if __name__ == "__main__":
    _main()
