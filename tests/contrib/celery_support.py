"""Worker processes, and a cluster with outages, for the tests of Celery."""

import importlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from unittest import mock

from celery import Celery

from corgi.base.cluster.incarnation import FoundingState, Incarnation
from corgi.client.blocking.loop_thread import LoopThread
from corgi.core.paxos.founding import Founding
from waiting import PATIENCE_S

embedded = importlib.import_module("corgi.testing.embedded")


@contextmanager
def worker(
    app: Celery, pool: str, concurrency: int = 2, *options: str, events: bool = True
) -> Iterator[subprocess.Popen[bytes]]:
    settings = {"TEST_CELERY_URL": app.conf.broker_url, "TEST_CELERY_BACKEND": app.conf.result_backend}
    settings["TEST_CELERY_SESSION_S"] = str(app.conf.broker_transport_options["session_timeout"])
    command = [sys.executable, "-m", "celery", "-A", "celery_tasks", "worker", "-P", pool, "-c", str(concurrency)]
    with subprocess.Popen(
        [*command, *["-E"] * events, "--without-mingle", "-n", "one@test", *options],
        cwd=Path(__file__).parent,
        env=os.environ | settings,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


class Node:
    """A one-node cluster that a test can stall, stop, restart and replace, always at the same address."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._thread = LoopThread()
        self._broker = embedded.Broker(folder, groups=2)
        self._holder = socket.socket()  # keeps other processes from taking the port while the node is down
        self._holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._holder.bind(("127.0.0.1", 0))
        self._port = self._holder.getsockname()[1]
        self._cluster = b"c" * 16
        self._incarnation = "first"
        self.start()
        self.servers: str = self._broker.servers

    def start(self) -> None:
        bootstrap = embedded.Folder.bootstrap

        def with_cluster_id(path: Path, _: bytes, *rest: object, **options: object) -> object:
            return bootstrap(path, self._cluster, *rest, **options)

        founding = Founding(embedded.NODE, b"disk", FoundingState(Incarnation(self._incarnation)))
        with (
            mock.patch.object(embedded, "Driver", partial(embedded.Driver, port=self._port, founding=founding)),
            mock.patch.object(embedded.Folder, "bootstrap", with_cluster_id),
        ):
            self._thread.call(self._broker.start)

    def stop(self) -> None:
        self._thread.call(self._broker.stop)

    def replace(self, *, same_id: bool) -> None:
        """Start again without any data."""
        self.stop()
        shutil.rmtree(self._folder)
        self._cluster = self._cluster if same_id else b"d" * 16
        self._incarnation = "second"
        self.start()

    @contextmanager
    def down(self) -> Iterator[None]:
        """Refuse connections until the block ends."""
        self.stop()
        yield
        self.start()

    @contextmanager
    def stalled(self) -> Iterator[threading.Event]:
        """Answer nothing until the block ends, or until the event is set."""
        stalled, resume = threading.Event(), threading.Event()

        async def stall() -> None:
            stalled.set()
            resume.wait(PATIENCE_S)

        caller = threading.Thread(target=self._thread.call, args=(stall,))
        caller.start()
        stalled.wait()
        try:
            yield resume
        finally:
            resume.set()
            caller.join()

    def close(self) -> None:
        self.stop()
        self._thread.close()
        self._holder.close()
