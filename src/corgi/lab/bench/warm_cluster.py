"""A local cluster that starts later nodes in interpreters that have already imported the server.

The import takes a second of CPU time. On separate machines that would not affect other nodes, but here it would.
"""

import json
import subprocess
import sys
from collections.abc import Sequence
from typing import override

from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.local_node import STOP_TIMEOUT_S, LocalNode, close_pipes

WAITING = """
import json, os, runpy, sys
import corgi.cli.main, corgi.cli.programs.server, corgi.server.joining, corgi.server.processes
print(flush=True)
if line := sys.stdin.readline():
    log, *sys.argv = json.loads(line)
    os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644), 2)
    runpy.run_module(sys.argv[0], run_name="__main__")
"""


class WarmCluster(LocalCluster):
    """Starts nodes in the interpreters prepared by ``warm``, while any are left."""

    def __init__(self, options: LocalOptions) -> None:
        super().__init__(options)
        self._waiting: list[subprocess.Popen[str]] = []

    def warm(self, count: int) -> None:
        """Prepare interpreters for ``count`` starts. Blocks until they are ready."""
        pipe, command = subprocess.PIPE, [sys.executable, "-c", WAITING]
        for _ in range(count):
            process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, start_new_session=True)
            self._waiting.append(process)
            assert process.stdout is not None
            process.stdout.readline()

    @override
    def launch(self, node: LocalNode, arguments: Sequence[str]) -> subprocess.Popen[str]:
        if not self._waiting:
            return super().launch(node, arguments)
        process = self._waiting.pop()
        print(json.dumps([str(node.log), *arguments]), file=process.stdin, flush=True)
        return process

    @override
    def stop(self, *, grace_s: float = STOP_TIMEOUT_S) -> None:
        while self._waiting:
            process = self._waiting.pop()
            process.kill()
            process.wait()
            close_pipes(process)
        super().stop(grace_s=grace_s)
