"""An operator's shell, with kubectl and helm, for the release "mq" in a namespace of its own."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

from tools.kubernetes.images import CHECKOUT

from real_kubernetes.guide import ROOT

NODES = "app.kubernetes.io/name=corgi,app.kubernetes.io/instance=mq"
COMMAND_TIMEOUT_S = 600


class Shell:
    """Runs commands that are written as in the guide.

    The namespace "prod" becomes ``namespace``, so that no scenario finds another's names in the DNS cache. IMAGE
    becomes ``image``. The commands run in ``source``, with its chart and its ``corgi`` command.
    """

    def __init__(self, namespace: str, home: Path) -> None:
        self.namespace = namespace
        self.home = home
        self.image = CHECKOUT
        self.source = ROOT

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its standard output."""
        done = self._execute(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def refused(self, script: str) -> str:
        """Run a script that must fail, and return all its output."""
        done = self._execute(script)
        assert done.returncode != 0, f"this has succeeded: {script}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def kubectl(self, arguments: str) -> str:
        return self.run(f"kubectl --namespace prod {arguments}")

    def get(self, arguments: str) -> Any:
        return json.loads(self.kubectl(f"get {arguments} --output json"))

    def apply(self, manifest: dict[str, Any]) -> None:
        self.kubectl(f"apply --filename - <<< {shlex.quote(json.dumps(manifest))}")

    def _execute(self, script: str) -> subprocess.CompletedProcess[str]:
        script = re.sub(r"\bprod\b(?!-)", self.namespace, script)
        script = re.sub(r"\bIMAGE\b", self.image, script)
        corgi = f'corgi() {{ {shlex.quote(sys.executable)} -m corgi "$@"; }}'
        environment = {name: value for name, value in os.environ.items() if not name.startswith("CORGI_")}
        environment |= {"HOME": str(self.home), "PYTHONPATH": str(self.source / "src")}
        return subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", f"{corgi}\n{script}"],
            cwd=self.source,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
