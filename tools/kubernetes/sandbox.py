"""The namespaces that contain the cluster: user, mount, PID, network, host name and IPC.

Root in the sandbox is an unprivileged user outside, so the kubelets cannot change the computer's settings. The network
has no route out. Process 1 waits for the end of a pipe from the process that created it. When that process ends,
however it does, the kernel therefore ends every process in the sandbox.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tools.kubernetes import programs
from tools.kubernetes.programs import ClusterError

FIRST_ID = 200_000
# OpenShift assigns user IDs from 1,000,000,000.
ID_MAP = f"0 {FIRST_ID} 70000\n1000000000 {FIRST_ID + 70000} 10000\n"
BRIDGE = "pods"
BRIDGE_ADDRESS = "10.244.0.1"
START_TIMEOUT_S = 300

_NAMESPACES = ("--mount", "--net", "--pid", "--uts", "--ipc")
_RUNNING = programs.FOLDER / "running.json"
_LOGS = programs.FOLDER / "logs"
_PREPARE = f"""
for folder in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 tmpfs $folder; done
for folder in $(findmnt --noheadings --list --types cgroup,cgroup2 --output TARGET); do
    mount -o remount,bind,ro $folder
done
ip link set lo up
ip link add {BRIDGE} address 02:00:00:00:00:01 type bridge
ip address add {BRIDGE_ADDRESS}/16 dev {BRIDGE}
ip link set {BRIDGE} up
# /etc/resolv.conf may be a link into /run.
resolver=$(realpath --canonicalize-missing /etc/resolv.conf)
[ -e $resolver ] || install -D /dev/null $resolver
mount --bind resolv.conf $resolver
"""
_RESOLVER = f"nameserver {BRIDGE_ADDRESS}\nsearch svc.cluster.local cluster.local\noptions ndots:5\n"


@dataclass(frozen=True)
class Sandbox:
    """A running sandbox. ``pid`` is its first process, as seen from outside, and ``folder`` has all its files."""

    pid: int
    folder: Path

    @property
    def programs(self) -> Path:
        """The installed programs, at a path that the sandbox's root may read."""
        return self.folder / "programs"

    def write(self, name: str, content: str | dict[str, object]) -> Path:
        """Write a file for the sandbox's root. A dictionary becomes JSON, which is also YAML."""
        path = self.folder / name
        path.write_text(content if isinstance(content, str) else json.dumps(content, indent=2), encoding="utf-8")
        os.chown(path, FIRST_ID, FIRST_ID)
        return path

    def run(self, command: Sequence[str], *, stdin: Path = Path(os.devnull)) -> str:
        """Run a command as the sandbox's root, and return its output. Raises ClusterError if it fails."""
        with stdin.open("rb") as source:
            done = subprocess.run(self._as_root(command), stdin=source, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterError(f"{command[0]} failed: {done.stderr.strip()}", f"see the logs in {_LOGS}")
        return done.stdout

    def start(self, name: str, command: Sequence[str]) -> None:
        """Start a server as the sandbox's root. It ends with the sandbox."""
        with (_LOGS / f"{name}.log").open("wb") as log:
            in_background = ["setsid", "--fork", *command]
            subprocess.run(self._as_root(in_background), stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)

    def await_success(self, command: Sequence[str]) -> None:
        """Repeat a command until it succeeds. Raises its ClusterError after START_TIMEOUT_S."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(ClusterError):
                self.run(command)
                return
            time.sleep(1)
        self.run(command)

    def as_client(self, command: Sequence[str]) -> list[str]:
        """Return a command line that runs ``command`` in the cluster's network, as the caller, in the same folder."""
        path = f"{self.programs}/conda/bin:{os.environ['PATH']}"
        proxies = [f"--unset={name}" for name in os.environ if name.lower().endswith("_proxy")]
        variables = [f"PATH={path}", f"KUBECONFIG={self.folder}/kubeconfig", f"KUBERNETES_FOLDER={self.folder}"]
        environment = ["env", f"--chdir={Path.cwd()}", *proxies, *variables]
        return ["nsenter", f"--target={self.pid}", *_NAMESPACES, *environment, *command]

    def _as_root(self, command: Sequence[str]) -> list[str]:
        variables = [f"PATH={programs.search_path(self.programs)}", f"HOME={self.folder}"]
        variables.append(f"KUBECONFIG={self.folder}/kubeconfig")
        environment = ["env", "--ignore-environment", f"--chdir={self.folder}", *variables]
        return ["nsenter", f"--target={self.pid}", "--user", *_NAMESPACES, *environment, *command]


@contextmanager
def create() -> Iterator[Sandbox]:
    """Create the sandbox. At the end, stop all its processes and delete its files, except the logs."""
    if _find() is not None:
        raise ClusterError("a cluster is already running", "stop it, or use it: python -m tools.kubernetes enter")
    _LOGS.mkdir(exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="corgi-kubernetes-"))
    os.chown(folder, FIRST_ID, FIRST_ID)
    # bash also reaps the orphans. The folder in its arguments identifies it.
    command = ["unshare", "--user", *_NAMESPACES, "--mount-proc", "--kill-child"]
    command += ["bash", "-c", "echo; cat; exit", str(folder)]
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as holder:
            if holder.stdout is None or not holder.stdout.readline():
                raise ClusterError("the namespaces could not be created", "use a kernel that allows user namespaces")
            first = int(Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text(encoding="ascii"))
            sandbox = Sandbox(first, folder)
            _prepare(sandbox)
            _RUNNING.write_text(json.dumps({"pid": first, "folder": str(folder)}), encoding="utf-8")
            yield sandbox
    finally:
        _RUNNING.unlink(missing_ok=True)
        print(f"the cluster has stopped; deleting {folder}", file=sys.stderr)
        shutil.rmtree(folder)


def running() -> Sandbox:
    """Return the sandbox that another process has created."""
    sandbox = _find()
    if sandbox is None:
        raise ClusterError("no cluster is running", "start one in another shell: python -m tools.kubernetes up")
    return sandbox


def _find() -> Sandbox | None:
    try:
        noted = json.loads(_RUNNING.read_text(encoding="utf-8"))
        arguments = Path(f"/proc/{noted['pid']}/cmdline").read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    return Sandbox(noted["pid"], Path(noted["folder"])) if noted["folder"] in arguments else None


def _prepare(sandbox: Sandbox) -> None:
    for name in ("uid_map", "gid_map"):
        Path(f"/proc/{sandbox.pid}/{name}").write_text(ID_MAP, encoding="ascii")
    sandbox.programs.mkdir()
    bind = ["mount", "--bind", "-o", "ro", str(programs.FOLDER), str(sandbox.programs)]
    subprocess.run(sandbox.as_client(bind), check=True)
    sandbox.write("resolv.conf", _RESOLVER)
    sandbox.run(["sh", "-ec", _PREPARE])
