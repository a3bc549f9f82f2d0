"""The operator's folder of a cluster: its CA, and the files to copy to each machine and client.

    ca/cluster.json      the cluster id, the nodes' addresses, and the settings that all machines share
    ca/ca.key            the key of the signing CA; it never leaves this folder
    ca/ca.crt            the trusted CAs, with the signing one last
    ca/issued/           a copy of each certificate, from which it is renewed
    ca/removed/          the same for removed nodes, which are no longer renewed
    HOST/                node.crt, node.key, ca.crt, corgi.toml, corgi.service
    admin/, client-NAME/ client.crt, client.key, ca.crt, profile.toml
    gateway/             https.crt, https.key, ca.crt

Renewal needs only ``ca/``, so it works while the cluster is down. It never signs an existing key, which may have been
stolen: a certificate is public, so the thief could use the renewed one.
"""

import contextlib
import json
import os
import re
from collections.abc import Collection, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple, Self

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.transport.profiles import PROFILE_FILE
from corgi.server.layout import CA_FILE, NODE_CERT, NODE_KEY
from corgi.server.machine_files import Site, edit_file, write_files
from corgi.wire.tls import certificates as x
from corgi.wire.tls.certificates import VALID, Authority
from corgi.wire.tls_messages import DescribeTlsReply

ADMIN = "admin"
GATEWAY = "gateway"
_HTTPS = "https"
CLIENT_CERT, CLIENT_KEY = "client.crt", "client.key"
_CA, _SITE, _CA_KEY, _ISSUED, _REMOVED = "ca", "cluster.json", "ca.key", "issued", "removed"
_CLIENT_NAME = re.compile(r"[\w@][\w.@-]{0,63}", re.ASCII)
_decode_site = msgspec.json.Decoder(Site).decode


class Issued(NamedTuple):
    """A certificate, or its key, that was written to ``path``."""

    path: Path
    name: str
    expires: datetime


def other_cluster_folders(path: Path, profile: str) -> list[Path]:
    """Return the folders of other clusters that an operator may mean instead of ``path``, as after a restore.

    A profile within a cluster's folder selects that one. Otherwise any folder beside ``path`` may be meant.
    """
    selected = [one for one in Path(profile).parents[:2] if os.path.isfile(one / _CA / _SITE)]
    found = selected or sorted(site.parents[1] for site in path.parent.glob(f"*/{_CA}/{_SITE}"))
    return [one for one in found if one.resolve() != path.resolve()]


class ClusterFolder:
    """Opens an existing folder. All methods raise CorgiError "invalid-argument" or "invalid-configuration"."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._ca = path / _CA
        try:
            self.site = _decode_site((self._ca / _SITE).read_bytes())
        except (OSError, msgspec.DecodeError) as error:
            why = getattr(error, "strerror", None) or error
            hint = "pass the folder that corgi cluster init or corgi cluster tls init created"
            raise CorgiError("invalid-argument", f"{self._ca / _SITE} cannot be read: {why}", hint=hint) from None
        self._trusted = x.read_certificates(self._ca / CA_FILE)
        key = x.read_key(self._ca / _CA_KEY)
        signing = [one for one in self._trusted if one.public_key() == key.public_key()]
        if not signing:
            raise CorgiError("invalid-configuration", f"{self._ca / _CA_KEY} belongs to no CA in {self._ca / CA_FILE}")
        self._authority = Authority(signing[-1], key)

    @classmethod
    def create(cls, path: Path, site: Site) -> Self:
        """Create a CA in a folder that is empty or does not exist."""
        if path.exists() and (not path.is_dir() or any(path.iterdir())):
            hint = "choose another folder with --dir; overwriting a CA would lock you out of its cluster"
            raise CorgiError("invalid-argument", f"{path} exists and is not an empty folder", hint=hint)
        authority = _new_authority(site)
        write_files(path, {".gitignore": "*\n"})  # the folder is often created inside a repository
        files = {_CA_KEY: x.key_text(authority.key), CA_FILE: x.certificate_text(authority.certificate)}
        write_files(path / _CA, files | _site_file(site))
        return cls(path)

    @property
    def servers(self) -> str:
        """The addresses for profiles."""
        return self.site.current_servers or self.site.servers

    @property
    def is_in_kubernetes(self) -> bool:
        """Whether the addresses are names of Kubernetes, which outlast every pod."""
        return ".svc." in self.site.servers

    def follow(self, addresses: Sequence[str]) -> None:
        """Record the nodes' current addresses, and put them into each profile whose addresses nobody has edited."""
        servers = ",".join(dict.fromkeys(addresses))
        if servers == self.servers or self.is_in_kubernetes:
            return
        before, after = _profile_line("servers", self.servers), _profile_line("servers", servers)
        for profile in self.path.glob(f"*/{PROFILE_FILE}"):
            with contextlib.suppress(OSError, UnicodeError):
                lines = profile.read_text(encoding="utf-8").splitlines(keepends=True)
                if before in lines and not profile.is_symlink():
                    lines[lines.index(before)] = after
                    edit_file(profile, "".join(lines))
        self.site = msgspec.structs.replace(self.site, current_servers=servers)
        write_files(self._ca, _site_file(self.site))  # last, so that an interrupted call is repeated

    def issue_node(
        self, folder: str, name: str, hosts: Sequence[str], valid: timedelta = VALID, stem: str = ""
    ) -> dict[str, str]:
        """Create a node's key and certificate, and return its TLS files. Renewals are written to ``folder``.

        With ``stem``, the files are named STEM.crt and STEM.key.
        """
        names = (f"{stem}.crt", f"{stem}.key") if stem else (NODE_CERT, NODE_KEY)
        return self._issue(folder, names, name, [*hosts, *self.site.extra_hosts], valid)

    def issue_client(self, name: str, valid: timedelta = VALID) -> Path:
        """Write a profile that logs in as the user ``name`` with a new certificate, and return its folder."""
        if not _CLIENT_NAME.fullmatch(name) or name.endswith(f".{self.site.cluster}"):
            what = f"a client certificate needs a user name of up to 64 letters, digits and . _ - @, not {name!r}"
            raise CorgiError("invalid-argument", what)
        folder = ADMIN if name == ADMIN else f"client-{name}"
        if (self.path / folder / CLIENT_KEY).exists():
            hint = "renew it with corgi cluster tls renew, or delete the folder first"
            raise CorgiError("invalid-argument", f"{self.path / folder} already holds a certificate", hint=hint)
        settings = {"servers": self.servers, "ca": CA_FILE, "cert": CLIENT_CERT, "key": CLIENT_KEY}
        profile = "".join(_profile_line(key, value) for key, value in settings.items())
        files = self._issue(folder, (CLIENT_CERT, CLIENT_KEY), name, (), valid)
        write_files(self.path / folder, files | {PROFILE_FILE: profile})
        return self.path / folder

    def issue_gateway(self, hosts: Sequence[str], valid: timedelta = VALID) -> Path:
        """Write a gateway's HTTPS certificate, and return its folder. Its name is neither a node's nor a user's."""
        files = self.issue_node(GATEWAY, f"{GATEWAY}.{self.site.cluster}", hosts, valid, _HTTPS)
        write_files(self.path / GATEWAY, files)
        return self.path / GATEWAY

    def renew(self, valid: timedelta = VALID) -> list[Issued]:
        """Replace every issued key and certificate, with the same name and hosts. Return both files of each."""
        renewed = []
        for record, old in self._issued().items():
            folder, names = self.path / record.parent.name, (record.name, record.with_suffix(".key").name)
            write_files(folder, self._issue(folder.name, names, x.name_of(old), x.hosts_of(old), valid))
            expires = x.read_certificates(record)[0].not_valid_after_utc
            renewed += [Issued(folder / name, x.name_of(old), expires) for name in names]
        return renewed

    def retire(self, names: Collection[str]) -> list[str]:
        """Stop renewing the node certificates with these names, and return their folders."""
        retired = []
        for record, certificate in self._issued().items():
            if record.name == NODE_CERT and x.name_of(certificate) in names:
                write_files(self._ca / _REMOVED / record.parent.name, {record.name: x.certificate_text(certificate)})
                try:
                    record.unlink()
                except OSError as error:
                    what = f"{record} cannot be deleted: {error.strerror}"
                    raise CorgiError("output-failed", what, hint="check the folder's permissions") from None
                retired.append(record.parent.name)
        return retired

    def add_ca(self) -> None:
        """Create a new CA, which signs from now on. The earlier ones stay trusted."""
        self._authority = _new_authority(self.site)
        self._trust([*self._trusted, self._authority.certificate])  # first, so that a crash leaves a usable folder
        write_files(self._ca, {_CA_KEY: x.key_text(self._authority.key)})

    def drop_old_cas(self) -> int:
        """Trust only the signing CA, and return how many were dropped. All certificates must have been renewed."""
        signing = self._authority.certificate
        for record, certificate in self._issued().items():
            if not x.is_signed_by(certificate, signing):
                what = f"the certificate of {record.parent.name} is still signed by an old CA"
                raise CorgiError("invalid-argument", what, hint="run corgi cluster tls renew, and install the result")
        dropped = len(self._trusted) - 1
        self._trust([signing])
        return dropped

    def differences(self, node: DescribeTlsReply) -> list[str]:
        """Return the files of this folder that a node does not use yet."""
        found = []
        if set(node.trusted_ids) != set(map(x.authority_id, self._trusted)):
            found.append(f"node {node.node} does not use the current {CA_FILE} of {self.path}")
        if not any(self._is_used_by(node, certificate) for certificate in self._issued().values()):
            found.append(f"node {node.node} does not use the certificate that {self.path} has last issued for it")
        return found

    def _is_used_by(self, node: DescribeTlsReply, certificate: x.Certificate) -> bool:
        """A node reports the name, the CA and the expiry of its certificate."""
        signer = next((one for one in self._trusted if x.is_signed_by(certificate, one)), None)
        if signer is None or x.name_of(certificate) != node.name or x.authority_id(signer) not in node.issuer_ids:
            return False
        expires = min(certificate.not_valid_after_utc, signer.not_valid_after_utc)
        return int(expires.timestamp()) == node.expires_at_s

    def _issue(
        self, folder: str, names: tuple[str, str], name: str, hosts: Sequence[str], valid: timedelta
    ) -> dict[str, str]:
        key = x.new_key()
        text = x.certificate_text(self._authority.sign(name, key.public_key(), list(dict.fromkeys(hosts)), valid))
        write_files(self._ca / _ISSUED / folder, {names[0]: text})
        return {names[0]: text, names[1]: x.key_text(key), **self._trust_file()}

    def _trust(self, trusted: Sequence[x.Certificate]) -> None:
        self._trusted = list(trusted)
        for folder in (self._ca, *(self.path / record.parent.name for record in self._records())):
            write_files(folder, self._trust_file())

    def _trust_file(self) -> dict[str, str]:
        return {CA_FILE: x.certificate_text(*self._trusted)}

    def _issued(self) -> dict[Path, x.Certificate]:
        return {record: x.read_certificates(record)[0] for record in self._records()}

    def _records(self) -> list[Path]:
        return sorted((self._ca / _ISSUED).glob("*/*.crt"))


def _site_file(site: Site) -> dict[str, str]:
    return {_SITE: msgspec.json.format(msgspec.json.encode(site)).decode() + "\n"}


def _profile_line(key: str, value: str) -> str:
    return f"{key} = {json.dumps(value, ensure_ascii=False)}\n"


def _new_authority(site: Site) -> Authority:
    return Authority.create(f"Corgi CA {site.cluster[:8]}-{os.urandom(4).hex()}")
