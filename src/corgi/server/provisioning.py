"""Generates the files of a new cluster, of a running cluster that moves to TLS, and of an invited node."""

import ipaddress
import os
import re
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path

import msgspec

from corgi.base.auth.node_names import default_name, invited_name
from corgi.base.cluster.address import NATIVE_PORT, Address, is_wildcard, parse_address
from corgi.base.errors import CorgiError
from corgi.base.limits import FOUNDERS_MAX, MIB
from corgi.server.cluster_folder import ADMIN, ClusterFolder
from corgi.server.layout import CA_FILE, CONFIG_FILE, NODE_CERT, NODE_KEY, UNIT_FILE
from corgi.server.machine_files import Site, founder_files, joiner_files, write_files
from corgi.wire.tls.certificates import VALID

INVITATION_BYTES_MAX = MIB
_INVITATION_FILES = frozenset({CA_FILE, CONFIG_FILE, NODE_CERT, NODE_KEY, UNIT_FILE})
_HOST_NAME = re.compile(r"(?=.{1,240}$)\w[\w-]{0,62}(\.\w[\w-]{0,62})*", re.ASCII)


class Invitation(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a new machine needs in order to join. It contains a private key and a join token.

    Attributes:
        seeds: The addresses of the cluster's nodes.
        address: Where the other nodes will reach the new one.
        label: Its failure domain; empty to inherit that of the node it replaces.
        files: The contents of its configuration folder, by file name.
    """

    seeds: str
    token: str
    address: str
    label: str
    files: dict[str, str]


_decode_invitation = msgspec.json.Decoder(Invitation).decode


def parse_machine(text: str, *, what: str) -> Address:
    """Parse ``host`` or ``host:port``, where the host also names a folder. Raises CorgiError "invalid-argument"."""
    text = text.strip()
    has_port = ":" in text and not text.endswith("]")
    address = parse_address(text if has_port else f"{text}:{NATIVE_PORT}", what=what)
    return Address(check_host(address.host, what=what), address.port)


def check_host(host: str, *, what: str) -> str:
    """Return a host name or IP address in lower case. Raises CorgiError "invalid-argument" for anything else."""
    try:
        valid = "%" not in str(ipaddress.ip_address(host)) and not is_wildcard(host)
    except ValueError:
        valid = _HOST_NAME.fullmatch(host) is not None
    if not valid:
        raise CorgiError("invalid-argument", f"{what}: {host!r} is not the name or IP address of a machine")
    return host.lower()


def create_cluster(path: Path, site: Site, machines: Sequence[Address], valid: timedelta = VALID) -> list[Path]:
    """Create a CA, an administrator's profile and a folder per machine. Return the machines' folders."""
    hosts = [machine.host for machine in machines]
    if not 1 <= len(hosts) <= FOUNDERS_MAX:
        what = f"a new cluster has 1 to {FOUNDERS_MAX} nodes, not {len(hosts)}"
        raise CorgiError("invalid-argument", what, hint="add further nodes later with: corgi node invite")
    if twice := [host for host in hosts if hosts.count(host) > 1]:
        hint = "list each machine once; for several nodes on one machine, use corgi dev or corgi server --processes"
        raise CorgiError("invalid-argument", f"the host {twice[0]} is listed twice", hint=hint)
    for machine in machines:
        _check_ports(site, machine)
    generated = [founder_files(site, node, machines, ADMIN) for node in range(1, len(machines) + 1)]
    folder = ClusterFolder.create(path, site)
    names = [f"node-{host}" if host in ("ca", ADMIN) or host.startswith("client-") else host for host in hosts]
    for node, (name, host, files) in enumerate(zip(names, hosts, generated, strict=True), 1):
        certificate_name = default_name(node, bytes.fromhex(site.cluster))
        write_files(path / name, files | folder.issue_node(name, certificate_name, [host], valid))
    folder.issue_client(ADMIN, valid)
    return [path / name for name in names]


def certify_cluster(
    path: Path, site: Site, nodes: Mapping[int, tuple[str, str]], valid: timedelta = VALID
) -> list[Path]:
    """Create a CA and certificates for existing nodes, given as (certificate name, host). Return their folders."""
    folder = ClusterFolder.create(path, site)
    for node, (name, host) in nodes.items():
        write_files(path / f"node-{node}", folder.issue_node(f"node-{node}", name, [host], valid))
    folder.issue_client(ADMIN, valid)
    return [path / f"node-{node}" for node in nodes]


def write_invitation(file: Path, folder: ClusterFolder, machine: Address, seeds: str, token: str, label: str) -> None:
    """Issue a certificate under a new name, and write the invitation to a file that only its owner can read."""
    _check_ports(folder.site, machine)
    unique = os.urandom(8)
    name = invited_name(unique, bytes.fromhex(folder.site.cluster))
    files = folder.issue_node(f"{machine.host}-{unique.hex()[:8]}", name, [machine.host])
    files |= joiner_files(folder.site, machine)
    invitation = Invitation(seeds=seeds, token=token, address=str(machine), label=label, files=files)
    write_files(file.parent, {file.name: msgspec.json.format(msgspec.json.encode(invitation)).decode() + "\n"})


def read_invitation(file: Path) -> Invitation:
    """Read an invitation file. Raises CorgiError "invalid-argument"."""
    try:
        with file.open("rb") as stream:
            return parse_invitation(stream.read(INVITATION_BYTES_MAX))
    except OSError as error:
        raise CorgiError("invalid-argument", f"{file} cannot be read: {error.strerror}") from None


def parse_invitation(content: bytes) -> Invitation:
    """Decode an invitation. It can name only the expected files. Raises CorgiError "invalid-argument"."""
    try:
        invitation = _decode_invitation(content)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        invitation = None
    if invitation is None or invitation.files.keys() != _INVITATION_FILES:
        hint = "create one with: corgi node invite --host HOST --ca DIR"
        raise CorgiError("invalid-argument", "the file is not an invitation, or is incomplete", hint=hint)
    return invitation


def _check_ports(site: Site, machine: Address) -> None:
    ports = [port for port in (machine.port, site.kafka_port, site.metrics_port) if port]
    if len(set(ports)) < len(ports) or not all(0 < port <= 65535 for port in ports):
        what = f"the native, Kafka and metrics ports of {machine.host} must differ and be at most 65535, not {ports}"
        raise CorgiError("invalid-argument", what)
