"""The commands that an operator runs on a node's machine, against a cluster with TLS and authentication."""

import contextlib
import json
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import corgi
from corgi.base.auth.tokens import RECOVERY_FILE
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.server.ports import reserve_free

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The configuration file of a running node."""
    folder, reserved = tmp_path_factory.mktemp("own-node"), reserve_free(1)
    options = ("--kafka-port=0", "--metrics-port=0", f"--dir={folder / 'files'}", f"--data={folder / 'data'}")
    assert main(["cluster", "init", f"--nodes=127.0.0.1:{reserved.ports[0]}", *options]) == 0
    path = folder / "files" / "127.0.0.1" / "corgi.toml"
    command = [sys.executable, "-m", "corgi", "server", f"--config={path}", "--bootstrap", "--groups=1", "-o", "json"]
    reserved.release()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node, contextlib.ExitStack() as stack:
        stack.callback(node.terminate)
        assert node.stdout is not None
        assert node.stdout.readline(), "the node did not start"
        yield path


def bundle(file: Path, *options: str) -> dict[str, Any]:
    assert main(["support-bundle", f"--file={file}", *options]) == 0
    with zipfile.ZipFile(file) as archive:
        return {name.removesuffix(".json"): json.loads(archive.read(name)) for name in archive.namelist()}


def test_recover_needs_only_the_configuration(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    capsys.readouterr()
    assert main(["user", "recover", "rescue", f"--config={config}", "-o", "json"]) == 0
    password = json.loads(capsys.readouterr().out)["password"]
    with corgi.connect_sync(profile=config.parents[1] / "admin", user="rescue", password=password) as mq:
        assert (mq.whoami().user, mq.whoami().admin) == ("rescue", True)


def test_recover_needs_a_configuration_or_a_folder(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["user", "recover", "rescue"]) == Exit.USAGE
    assert "--config" in capsys.readouterr().err


def test_a_bundle_needs_only_the_configuration(config: Path, tmp_path: Path) -> None:
    parts = bundle(tmp_path / "bundle.zip", f"--config={config}")
    assert parts["errors"] == {}
    assert {"health", "nodes", "topics", "consumer-groups", "config"} <= parts.keys()
    assert not (config.parents[2] / "data" / RECOVERY_FILE).exists()


def test_a_bundle_uses_the_given_login(config: Path, tmp_path: Path) -> None:
    parts = bundle(tmp_path / "bundle.zip", f"--config={config}", "--user=nobody", "--password=a wrong password")
    assert parts["errors"] == {"cluster": "authentication-failed"}


def test_a_bundle_from_the_workstation_uses_the_profile(config: Path, tmp_path: Path) -> None:
    parts = bundle(tmp_path / "bundle.zip", f"--config={config}", f"--profile={config.parents[1] / 'admin'}")
    assert parts["errors"] == {}


def test_a_bundle_includes_an_invalid_configuration(config: Path, tmp_path: Path) -> None:
    (tmp_path / "corgi.toml").write_text("node = 0\n")
    parts = bundle(tmp_path / "bundle.zip", f"--config={tmp_path / 'corgi.toml'}")
    assert (parts["config"], parts["errors"]) == ({"node": 0}, {"cluster": "invalid-configuration"})
