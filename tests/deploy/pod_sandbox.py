"""Containers made of Linux namespaces, without a container engine. Nothing outside the namespaces is changed.

A ``Network`` is a user namespace with a bridge and no route out. Each ``Sandbox`` is a network namespace on that
bridge. A process in it runs as an unprivileged user, on a read-only root with only Python, Corgi and its mounts.
"""

import contextlib
import itertools
import shlex
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import corgi

SOURCE = Path(corgi.__file__).parents[1]
HOSTS_BYTES = 16384  # /etc/hosts keeps this size, so that one write replaces it
_SEARCHED = "/usr/sbin:/usr/bin:/sbin:/bin"
_PROGRAMS = ("hostname", "ip", "mount", "nsenter", "pivot_root", "setpriv", "umount", "unshare")

# Keeps the network alive, and creates sockets in it for the test process.
_SWITCH = """
import socket
channel = socket.socket(fileno=0)
channel.send(b"+")
while family := channel.recv(1):
    with socket.socket(family[0]) as new:
        socket.send_fds(channel, [b"+"], [new.fileno()])
"""


class Mount(NamedTuple):
    source: Path
    target: str
    read_only: bool = True


class Network:
    """A bridge with addresses of only one IP version, and a hosts file. Raises OSError if it cannot be created."""

    def __init__(self, folder: Path, *, ipv6: bool = False) -> None:
        if missing := [name for name in _PROGRAMS if not shutil.which(name, path=_SEARCHED)]:
            raise OSError(f"needs {missing[0]} (iproute2, util-linux)")
        self.folder, self.ipv6 = folder, ipv6
        self._numbers = itertools.count(2)
        self._lock = threading.Lock()
        for name in ("image", "etc"):
            (folder / name).mkdir(parents=True)
        (folder / "etc" / "nsswitch.conf").write_text("hosts: files\n")
        (folder / "etc" / "host.conf").write_text("multi on\n")
        (folder / "etc" / "hosts").touch()
        self.publish([])
        self._channel, theirs = socket.socketpair()
        with theirs:
            command = ["unshare", "--map-root-user", "--net", sys.executable, "-Sc", _SWITCH]
            self._switch = subprocess.Popen(command, stdin=theirs, stderr=subprocess.DEVNULL, env={"PATH": _SEARCHED})
        self.pid = self._switch.pid
        if why := self._set_up():
            self.close()
            raise OSError(f"user, network and mount namespaces are not permitted here: {why}")

    def _set_up(self) -> str:
        if not self._channel.recv(1):
            return "unshare failed"
        try:
            ip(self.pid, "link add switch type bridge", self.assignment(1, "switch"), "link set switch up")
            trial = self.command(self.pid, [sys.executable, "-Sc", ""], {}, [], user=10001)
            subprocess.run(trial, env={"PATH": _SEARCHED}, check=True, capture_output=True, text=True)
        except subprocess.CalledProcessError as error:
            return str(error.stderr).strip()
        return ""

    def close(self) -> None:
        self._channel.close()
        self._switch.wait()

    def next_number(self) -> int:
        return next(self._numbers)

    def address(self, number: int) -> str:
        return f"2001:db8::{number}" if self.ipv6 else f"192.0.2.{number}"

    def assignment(self, number: int, device: str) -> str:
        return f"addr add {self.address(number)}/{'64 nodad' if self.ipv6 else '24'} dev {device}"

    def publish(self, names: Iterable[tuple[str, Sequence[str]]]) -> None:
        """Replace the names of all addresses."""
        lines = ["127.0.0.1 localhost", *(f"{address} {' '.join(own)}" for address, own in names)]
        with (self.folder / "etc" / "hosts").open("r+b", buffering=0) as file:
            file.write("\n".join(lines).ljust(HOSTS_BYTES, "\n").encode())

    def new_socket(self) -> socket.socket:
        """Return a TCP socket in the bridge's namespace."""
        with self._lock:
            self._channel.send(bytes([socket.AF_INET6 if self.ipv6 else socket.AF_INET]))
            return socket.socket(fileno=socket.recv_fds(self._channel, 1, 1)[1][0])

    def connect(self, address: str, port: int, timeout_s: float) -> socket.socket:
        """Connect from the bridge, as the kubelet does. Raises OSError."""
        connection = self.new_socket()
        connection.settimeout(timeout_s)
        try:
            connection.connect((address, port))
        except OSError:
            connection.close()
            raise
        return connection

    def command(
        self,
        pid: int,
        words: Sequence[str],
        environment: Mapping[str, str],
        mounts: Sequence[Mount],
        *,
        user: int,
        hostname: str = "",
    ) -> list[str]:
        """Return the command line that runs ``words`` in a container, in the network namespace of ``pid``.

        With a ``hostname``, the container also gets a PID namespace. Its process 1 is the child of that command.
        """
        # Corgi's source stays writable for Python's bytecode, which an image has already.
        root, quote = self.folder / "image", shlex.quote
        system = [Path(name) for name in ("/usr", "/bin", "/sbin", "/lib", "/lib64") if Path(name).exists()]
        python = {Path(sys.prefix), Path(sys.base_prefix), Path(sys.executable).resolve().parents[1], SOURCE}
        needed = [*system, *sorted(path for path in python if not path.is_relative_to("/usr"))]
        script = [f"mount -t tmpfs image {quote(str(root))}", f"cd {quote(str(root))}", "mkdir old dev proc tmp etc"]
        script += ["mount --rbind /dev dev", "mount --rbind /proc proc", "touch etc/hosts"]
        script += [
            f"cp {quote(str(self.folder))}/etc/*.conf etc",
            "[ ! -f /etc/ld.so.cache ] || cp /etc/ld.so.cache etc",
        ]
        script.append(f"mount --bind {quote(str(self.folder))}/etc/hosts etc/hosts")
        for source, target, read_only in [*(Mount(path, str(path), path != SOURCE) for path in needed), *mounts]:
            if source.is_file():
                script.append(f"install -D /dev/null {quote('.' + target)}")
            options = "rbind,X-mount.mkdir" + ",ro" * read_only
            script.append(f"mount -o {options} {quote(str(source))} {quote('.' + target)}")
        script += ["mount -o remount,bind,ro .", "pivot_root . old", "umount --lazy /old", "cd /", 'exec "$@"']
        unprivileged = ["unshare", f"--map-user={user}", f"--map-group={user}", "setpriv", "--pdeathsig=KILL"]
        variables = ["env", "-i", *(f"{name}={value}" for name, value in environment.items())]
        unshare = ["unshare", "--mount"]
        if hostname:
            unshare = ["setpriv", "--pdeathsig=KILL", *unshare, "--uts", "--pid", "--kill-child"]
            script.insert(0, f"hostname {quote(hostname)}")
        shell = [*unshare, "sh", "-ec", "\n".join(script), "container"]
        return [*entering(pid), *shell, *unprivileged, *variables, *words]


class Sandbox:
    """The network namespace of one pod. It gets an address that no pod has had."""

    def __init__(self, network: Network) -> None:
        self._network = network
        number = network.next_number()
        self.address = network.address(number)
        command = [*entering(network.pid), "unshare", "--net", "sh", "-c", "echo; exec cat"]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PATH": _SEARCHED})
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline()
        pair = f"link add port{number} type veth peer name eth0 netns {self._holder.pid}"
        ip(network.pid, pair, f"link set port{number} master switch up")
        ip(self._holder.pid, network.assignment(number, "eth0"), "link set eth0 up", "link set lo up")

    def start(
        self,
        words: Sequence[str],
        environment: Mapping[str, str],
        mounts: Sequence[Mount],
        log: IO[bytes],
        *,
        user: int = 10001,
        hostname: str = "",
        stdin: int = subprocess.DEVNULL,
        stdout: int | None = None,
    ) -> subprocess.Popen[bytes]:
        """Start a container. It is killed if the calling thread ends first."""
        command = self._network.command(self._holder.pid, words, environment, mounts, user=user, hostname=hostname)
        return subprocess.Popen(command, env={"PATH": _SEARCHED}, stdin=stdin, stdout=stdout or log, stderr=log)

    def close(self) -> None:
        self._holder.communicate()


def child_of(parent: int) -> int:
    """Return the id of a process's only child."""
    statuses = {}
    for path in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            statuses[int(path.parent.name)] = path.read_text()
    return next(pid for pid, status in statuses.items() if f"\nPPid:\t{parent}\n" in status)


def entering(pid: int) -> list[str]:
    return ["nsenter", f"--target={pid}", "--user", "--net", "--preserve-credentials"]


def ip(pid: int, *commands: str) -> None:
    words = [*entering(pid), "ip", "-batch", "-"]
    subprocess.run(
        words, input="\n".join(commands), env={"PATH": _SEARCHED}, check=True, capture_output=True, text=True
    )
