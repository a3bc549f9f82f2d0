"""Run the dependency-sensitive tests against the lowest versions that pyproject.toml allows.

Users may have older versions than the pinned ones. The test tools keep their pinned versions. Everything is installed
in a temporary folder.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.lock import ROOT, install_resolver

TOOLS = ("aiomysql", "aiosqlite", "asyncpg", "confluent-kafka", "faststream", "gevent", "griffelib", "hypothesis",
         "psycopg", "psycopg-binary", "psycopg-pool", "psycopg2-binary", "pydantic", "pymysql", "pytest",
         "pytest-asyncio", "pytest-randomly", "pytest-timeout", "pytest-xdist")  # fmt: skip
OPENTELEMETRY_SDK = "opentelemetry-sdk>=1.27"  # its version must be that of the API
TESTS = ("tests/base", "tests/cli/test_command_line.py", "tests/cli/test_cluster_selection.py",
         "tests/cli/test_message_commands.py", "tests/cli/test_queue_commands.py", "tests/cli/test_status_command.py",
         "tests/cli/test_topic_commands.py", "tests/client/test_typed.py",
         "tests/contrib", "tests/databases", "tests/server/test_metrics.py", "tests/wire")  # fmt: skip


def main() -> int:
    """Return pytest's exit code."""
    pins = re.findall(r"^([\w.-]+)(==[^\s;]+)", (ROOT / "requirements-dev.txt").read_text(), re.MULTILINE)
    with tempfile.TemporaryDirectory(prefix="corgi-lowest-") as scratch:
        resolver, place = install_resolver(Path(scratch)), Path(scratch) / "lowest"
        environment = {**os.environ, "VIRTUAL_ENV": str(place)}

        def install(*words: str) -> None:
            """Compile as pip does. Otherwise an old library's SyntaxWarning is an error in the test that imports it."""
            command: list[str | Path] = [resolver, "pip", "install", "--quiet", "--compile-bytecode", *words]
            subprocess.run(command, check=True, cwd=ROOT, env=environment)

        subprocess.run([resolver, "venv", "--quiet", "--python", sys.executable, place], check=True)
        install("--resolution", "lowest-direct", "--editable", ".[celery,django,dramatiq,otel,sqlalchemy,taskiq]")
        install(*[name + pin for name, pin in pins if name in TOOLS])
        install("--resolution", "lowest-direct", OPENTELEMETRY_SDK)
        command: list[str | Path] = [
            place / "bin" / "python",
            "-m",
            "pytest",
            "-n",
            "2",
            "--dist",
            "worksteal",
            "--allow-skips",
            "-k",
            "not help-of-unknown-command",  # an older cyclopts prints the parent's help instead of an error
            *TESTS,
            *sys.argv[1:],
        ]
        return subprocess.run(command, cwd=ROOT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
