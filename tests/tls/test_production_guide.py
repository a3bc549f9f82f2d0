"""Runs the code blocks of the production guide, with each machine in its own network namespace.

Host names become addresses. ``ssh``, ``systemctl`` and ``chown`` are scripts that act on a folder per machine, so
systemd itself is not tested here.
"""

import contextlib
import json
import os
import re
import secrets
import signal
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from corgi.server.runtime.folder import LOCK

pytestmark = [pytest.mark.long, pytest.mark.integration("root", "ip")]

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "operations" / "production.md"
HOSTS = {f"{name}.example": f"192.0.2.{number}" for number, name in enumerate("abcd", 1)}
WORKSTATION = "192.0.2.9"
SCRIPTS = {
    "corgi": f'exec {sys.executable} -m corgi "$@"',
    "chown": 'for path in "${@:3}"; do echo "$2" > $path.owner; done',
    "ssh": """
        host=${1#root@}; export HOME=$WORLD/$host; mkdir -p $HOME; cd $HOME; unset CORGI_PROFILE
        export CORGI_DATA=$HOME/data
        command=${2//\\/etc\\/corgi/$HOME/etc}
        command=${command//\\/var\\/lib\\/corgi/$CORGI_DATA}
        exec nsenter --net=/run/netns/$PREFIX-$host bash -ec "${command//\\/opt\\/corgi\\/bin\\//}"
    """,
    "systemctl": f"""
        case $1 in
            daemon-reload) exit;;
            stop) kill $(cat pid); flock $CORGI_DATA/{LOCK} true; rm ready; exit;;
        esac
        [ "$(cat $HOME/etc.owner)" = root:corgi ] && [ -z "$(find $HOME/etc -perm /027 -o ! -perm -040)" ] ||
            {{ echo "the service account must be able to read its files, and not to change them" >&2; exit 1; }}
        arguments=$(sed -n "s|^ExecStart=/opt/corgi/bin/corgi ||p" $3 | sed "s|/etc/corgi|$HOME/etc|")
        mkfifo ready; corgi $arguments --output json < /dev/null > ready 2>> log & echo $! > pid
        read -r line < ready || {{ cat log >&2; exit 1; }}
    """,
}
LOSE_A_MACHINE = f"kill -9 $(cat $WORLD/{HOSTS['c.example']}/pid); rm -r $WORLD/{HOSTS['c.example']}"
VERIFY = """
python - <<'END'
import asyncio, corgi
async def main():
    async with asyncio.timeout(120), corgi.connect() as mq:
        while [(node.node, node.coming) for node in await mq.nodes.list()] != [(1, 0), (2, 0), (THIRD, 0)]:
            await asyncio.sleep(0.2)
        async with mq.subscribe("invoices", start="earliest") as messages:
            print(sorted([(await anext(aiter(messages))).value for _ in range(2)]))
asyncio.run(main())
END
"""


def ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True, capture_output=True)


@pytest.fixture
def prefix() -> Iterator[str]:
    """The name of a namespace with a bridge, to which one namespace per host is attached. None has a route out."""
    name = f"corgi-{secrets.token_hex(4)}"
    with contextlib.ExitStack() as stack:
        ip(f"netns add {name}")
        stack.callback(ip, f"netns del {name}")
        ip(f"-n {name} link add switch type bridge", f"-n {name} link set switch up")
        for number, address in enumerate([*HOSTS.values(), WORKSTATION]):
            host = f"{name}-{address}"
            ip(f"netns add {host}")
            stack.callback(ip, f"netns del {host}")
            ip(
                f"-n {name} link add port{number} type veth peer name eth0 netns {host}",
                f"-n {name} link set port{number} master switch up",
                f"-n {host} addr add {address}/24 dev eth0",
                f"-n {host} link set eth0 up",
                f"-n {host} link set lo up",
            )
        yield name


def guide_as_script() -> str:
    text = GUIDE.read_text(encoding="utf-8")
    for name, address in HOSTS.items():
        text = text.replace(name, address)
    steps = []
    for language, code in re.findall(
        r"(?<!<!-- not run -->\n)^```(sh|python)\n(.*?)^```", text, re.MULTILINE | re.DOTALL
    ):
        steps += [LOSE_A_MACHINE] * ("node replace" in code)
        steps += [VERIFY.replace("THIRD", "4")] * ("user recover" in code)
        code = re.sub(r"^backup=.*", "backup=$(corgi backup ./backups)", code)  # a second one, so that --id is needed
        steps.append(code if language == "sh" else f"python - <<'END'\n{code}END")
    return "\n".join([*steps, VERIFY.replace("THIRD", "3")])


def test_the_production_guide_works_as_written(tmp_path: Path, prefix: str) -> None:
    programs, output = tmp_path / "bin", tmp_path / "output"
    programs.mkdir()
    for name, text in (SCRIPTS | {"python": f'exec {sys.executable} "$@"'}).items():
        (programs / name).write_text(f"#!/bin/bash\nset -e\n{text}\n")
        (programs / name).chmod(0o755)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("CORGI_")}
    environment = inherited | {"PATH": f"{programs}:{os.environ['PATH']}", "WORLD": str(tmp_path), "PREFIX": prefix}
    command = ["nsenter", f"--net=/run/netns/{prefix}-{WORKSTATION}", "bash", "-exc", guide_as_script()]
    with output.open("w") as log:
        shell = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        assert shell.wait() == 0, output.read_text()[-3000:]
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
    assert output.read_text().count("[b'from librdkafka', b'from the SDK']") == 2, "after the replacement and restore"
    for folder, errors in ((tmp_path, []), (tmp_path / HOSTS["d.example"], ["other-nodes"])):
        with zipfile.ZipFile(folder / "corgi-support.zip") as archive:
            assert list(json.loads(archive.read("errors.json"))) == errors
            assert ("health.json" in archive.namelist()) == (not errors)
            assert "invoices" in archive.read("topics.json").decode()
    assert len(list(tmp_path.glob("*/data/replaced-1/node.json"))) == 3
