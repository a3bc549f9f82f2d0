"""The text of the systemd unit for a node. ``deploy/systemd/corgi.service`` is this text with the default paths."""

from collections.abc import Sequence
from pathlib import PurePosixPath

from corgi.base.errors import CorgiError
from corgi.server.layout import CONFIG_FOLDER

COMMAND = ("/opt/corgi/bin/corgi", "server", "--config", "/etc/corgi/corgi.toml")
DATA = "/var/lib/corgi"
USER = "corgi"
OBJECTS = "/srv/corgi-objects"
ENVIRONMENT_FILE = "corgi.env"

_STATE_ROOT = PurePosixPath("/var/lib")
_HOME_ROOTS = tuple(f"/{name}" for name in ("home", "root", "run/user"))  # what ProtectHome hides
_TEMPORARY_ROOTS = ("/tmp", "/var/tmp")

_UNIT = """\
[Unit]
Description=Corgi message broker
Wants=network-online.target
After=network-online.target time-sync.target remote-fs.target
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=all
ExecStart={command}
# Optional variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY for object storage.
EnvironmentFile=-{environment}
User={user}
{data}
# Mount a shared folder for object_store here. Add any other folder with: systemctl edit corgi
ReadWritePaths=-{objects}
UMask=0077
LimitNOFILE=65536
# A node exits with status 0 after its removal from the cluster, and must then stay stopped.
Restart=on-failure
RestartSec=2
# The start includes reading the end of the log. On SIGTERM the node hands over leadership before it exits.
TimeoutStartSec=10min
TimeoutStopSec=30
KillMode=mixed

CapabilityBoundingSet=
NoNewPrivileges=yes
LockPersonality=yes
PrivateDevices=yes
PrivateTmp={private_tmp}
ProtectClock=yes
ProtectControlGroups=yes
ProtectHome={protect_home}
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
# Do not add ProcSubset=pid: the node reads the kernel's boot id to detect a power loss.
ProtectProc=invisible
ProtectSystem=strict
RemoveIPC=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallErrorNumber=EPERM
SystemCallFilter=@system-service
SystemCallFilter=~@privileged

[Install]
WantedBy=multi-user.target
"""


def unit_text(
    command: Sequence[str] = COMMAND, *, data: str = DATA, user: str = USER, config_folder: str = CONFIG_FOLDER
) -> str:
    """Return a hardened unit that runs one node and waits for its readiness notification.

    Args:
        command: The program, as an absolute path, and its arguments.
        data: The node's data folder, the only place besides OBJECTS that it may write to. systemd creates it if it is
            below /var/lib; any other folder must exist and belong to ``user``.
        user: The account that runs the node. It must be able to read the configuration and the certificates.
        config_folder: The folder of the optional file with environment variables.

    Raises:
        CorgiError: "invalid-argument" if a value contains a control character, or ``data`` is not absolute.
    """
    for value in (*command, data, user, config_folder):
        if not value.isprintable():
            raise CorgiError("invalid-argument", f"a systemd unit cannot contain {value!r}")
    folder = PurePosixPath(data)
    if not folder.is_absolute():
        raise CorgiError("invalid-argument", f"the data folder of a systemd unit must be absolute, not {data!r}")
    if folder != _STATE_ROOT and folder.is_relative_to(_STATE_ROOT):
        writable = f"StateDirectory={_quote(str(folder.relative_to(_STATE_ROOT)))}\nStateDirectoryMode=0700"
    else:
        writable = f"ReadWritePaths={_quote(data)}"
    paths = [*command, data]
    return _UNIT.format(
        command=" ".join(_quote(word).replace("$", "$$") for word in command),
        user=user.replace("%", "%%"),
        data=writable,
        objects=OBJECTS,
        environment=str(PurePosixPath(config_folder, ENVIRONMENT_FILE)).replace("%", "%%"),
        protect_home="read-only" if _any_below(paths, _HOME_ROOTS) else "yes",
        private_tmp="no" if _any_below(paths, _TEMPORARY_ROOTS) else "yes",
    )


def _any_below(paths: Sequence[str], roots: Sequence[str]) -> bool:
    return any(PurePosixPath(path).is_relative_to(root) for path in paths for root in roots)


def _quote(word: str) -> str:
    """Escape one word as systemd.syntax(7) requires."""
    word = word.replace("%", "%%")
    if word and not any(character in word for character in " \"'\\;"):
        return word
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"') + '"'
