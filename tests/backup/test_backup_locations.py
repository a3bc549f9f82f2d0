"""How the backup commands find their location."""

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from backup_support import S3_CREDENTIALS, command, succeeds

EMPTY_BUCKET = b"<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"
ENDPOINT_SOURCES = ("--endpoint", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, list[str]]]:
    """The URL of a server that lists an empty bucket under any path, and the paths of its requests."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in S3_CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    paths: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            paths.append(self.path)
            self.send_response(200)
            self.send_header("Content-Length", str(len(EMPTY_BUCKET)))
            self.end_headers()
            self.wfile.write(EMPTY_BUCKET)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}", paths
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("winner", ENDPOINT_SOURCES)
def test_endpoint_precedence(bucket: tuple[str, list[str]], monkeypatch: pytest.MonkeyPatch, winner: str) -> None:
    url, paths = bucket
    words: list[str] = []
    for source in ENDPOINT_SOURCES[ENDPOINT_SOURCES.index(winner) :]:
        if source.startswith("--"):
            words += [source, f"{url}/{source}"]
        else:
            monkeypatch.setenv(source, f"{url}/{source}")
    assert "does not exist" in command("list", "s3://bucket/corgi", *words)[2]
    assert {path.split("/")[1] for path in paths} == {winner}


@pytest.mark.parametrize("words", [("list",), ("verify",), ("prune", "--keep", 1)])
def test_a_missing_folder_is_an_error(tmp_path: Path, words: tuple[object, ...]) -> None:
    code, _, messages = command(*words, tmp_path / "misspelled")
    assert code == 1
    assert "misspelled does not exist" in messages
    assert not (tmp_path / "misspelled").exists()


def test_a_folder_without_backups_can_be_listed_but_not_pruned(tmp_path: Path) -> None:
    assert succeeds("list", tmp_path)["backups"] == []
    assert "has no complete backup" in command("prune", tmp_path, "--keep", 1)[2]
