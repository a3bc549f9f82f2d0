"""Helpers for backup tests: running the commands, restoring a local cluster, and an S3 server."""

import contextlib
import io
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.server.backup.stores import open_store
from corgi.server.ports import reserve_free
from process_cluster import ProcessCluster
from waiting import eventually_sync

S3_CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "corgi",
    "AWS_SECRET_ACCESS_KEY": "corgi-secret",
    "AWS_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_METADATA_ENDPOINT": "http://127.0.0.1:1",  # for obstore, which ignores the previous variable
}


def command(*words: object) -> tuple[int, Any, str]:
    """Run ``corgi backup``. Return its exit code, its JSON document if any, and its messages."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = main(["backup", *map(str, words), "-o", "json"])
    return code, json.loads(out.getvalue() or "null"), err.getvalue()


def succeeds(*words: object) -> Any:
    code, document, messages = command(*words)
    assert code == 0, messages
    return document


class RestoredCluster(ProcessCluster):
    """A new cluster whose nodes are restored with ``corgi backup restore WORDS`` before their first start."""

    def __init__(self, folder: Path, *words: object, **options: Any) -> None:
        super().__init__(folder, **options)
        self._words = words

    def _write_files(self) -> None:
        super()._write_files()
        for node in self.nodes if self._words else ():
            succeeds("restore", *self._words, "--config", node.config)
        self._words = ()


class S3Server:
    """SeaweedFS on the loopback. The caller has set S3_CREDENTIALS in the environment."""

    def __init__(self, folder: Path, volume_megabytes: int = 64) -> None:
        folder.mkdir()
        names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        reserved = reserve_free(len(names))
        ports = dict(zip(names, reserved.ports, strict=True))
        reserved.release()
        self.endpoint = f"http://127.0.0.1:{ports['s3.port']}"
        self.process: subprocess.Popen[bytes] | None = None
        self._folder = folder
        self._arguments = [
            "weed", "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3",
            f"-s3.config={folder / 's3.json'}", "-s3.port.iceberg=0", f"-master.volumeSizeLimitMB={volume_megabytes}",
            "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock",
            *(f"-{name}={port}" for name, port in ports.items()),
        ]  # fmt: skip

    def start(self) -> None:
        def is_ready() -> bool:
            assert server.poll() is None, (self._folder / "log").read_text()[-2000:]
            with contextlib.suppress(CorgiError):
                open_store("s3://backups/probe", endpoint=self.endpoint).put("ready", b"1")  # creates the bucket
                return True
            return False

        keys = {"accessKey": S3_CREDENTIALS["AWS_ACCESS_KEY_ID"], "secretKey": S3_CREDENTIALS["AWS_SECRET_ACCESS_KEY"]}
        identity = {"name": "corgi", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
        (self._folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        with (self._folder / "log").open("a") as log:
            server = self.process = subprocess.Popen(self._arguments, stdout=log, stderr=log, cwd=self._folder)
        eventually_sync(is_ready)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()


@contextlib.contextmanager
def s3_server(folder: Path, volume_megabytes: int = 64) -> Iterator[str]:
    """Run an ``S3Server``, and yield its endpoint."""
    server = S3Server(folder, volume_megabytes)
    try:
        server.start()
        yield server.endpoint
    finally:
        server.kill()
