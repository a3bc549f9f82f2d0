"""Runs the programs in ``programs``. Each has a process of its own, because its library changes global state."""

import json
import os
import subprocess
import sys
from pathlib import Path

from waiting import PATIENCE_S

PROGRAMS = Path(__file__).with_name("programs")


def environment_for(servers, name):
    """Return the variables that name a program's cluster and app."""
    return os.environ | {"CORGI_CLUSTER": servers, "APP": name[-50:]}


def output_of(program, servers, name, *arguments):
    """Run a program, and return the JSON that it has printed."""
    command = [sys.executable, str(PROGRAMS / program), *arguments]
    done = subprocess.run(
        command, env=environment_for(servers, name), capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)
