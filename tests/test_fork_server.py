"""Forked processes behave like those that start normally."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

CHECK = [sys.executable, "-m", "corgi", "check", "/dev/stdin"]


def is_forked(**options: object) -> bool:
    with subprocess.Popen(CHECK, stdin=subprocess.PIPE, **options) as process:  # type: ignore[call-overload]
        assert os.getsid(process.pid) == (process.pid if options.get("start_new_session") else os.getsid(0))
        forked = b"fork_server" in Path(f"/proc/{process.pid}/cmdline").read_bytes()
        process.kill()
        assert process.wait() == -signal.SIGKILL
    return forked


def test_only_a_process_with_the_same_interpreter_settings_is_forked() -> None:
    assert is_forked()
    assert is_forked(start_new_session=True, env=os.environ | {"CORGI_NODE": "1"})
    assert not is_forked(env=os.environ | {"PYTHONHASHSEED": "12345"})


@pytest.mark.real_processes
def test_the_marker_disables_forking() -> None:
    assert not is_forked()


def test_a_forked_process_gets_its_folder_environment_and_streams(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text('data = "data"\n')
    command = [sys.executable, "-m", "corgi", "server", "--config", "node.toml", "--check-config"]
    valid, invalid = (
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"CORGI_NODE": node}, capture_output=True, check=False)
        for node in ("7", "seven")
    )
    assert (valid.returncode, valid.stdout) == (0, b"the configuration of node 7 is valid\n")
    assert invalid.returncode != 0
    assert b"seven" in invalid.stderr
