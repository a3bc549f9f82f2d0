"""The operator's folder of a cluster: its CA, and the files to copy to each machine and client.

    ca/cluster.json      the cluster id, and the settings that all machines share
    ca/ca.key            the key of the signing CA; it never leaves this folder
    ca/ca.crt            the trusted CAs, with the signing one last
    ca/issued/           a copy of each certificate, from which it is renewed
    HOST/                node.crt, node.key, ca.crt, corgi.toml, corgi.service
    admin/, client-NAME/ client.crt, client.key, ca.crt, profile.toml

Renewal needs only ``ca/``, so it works without the private keys and while the cluster is down.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple, Self

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.profiles import PROFILE_FILE
from corgi.server.layout import CA_FILE, NODE_CERT, NODE_KEY
from corgi.server.machine_files import Site, write_files
from corgi.tls import certificates as x
from corgi.tls.certificates import VALID, Authority

ADMIN = "admin"
CLIENT_CERT, CLIENT_KEY = "client.crt", "client.key"
_CA, _SITE, _CA_KEY, _ISSUED = "ca", "cluster.json", "ca.key", "issued"
_CLIENT_NAME = re.compile(r"[\w@][\w.@-]{0,63}", re.ASCII)
_decode_site = msgspec.json.Decoder(Site).decode


class Issued(NamedTuple):
    """A certificate that was written to ``path``."""

    path: Path
    name: str
    expires: datetime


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
        write_files(path, {})
        files = {_CA_KEY: x.key_text(authority.key), CA_FILE: x.certificate_text(authority.certificate)}
        write_files(path / _CA, files | {_SITE: msgspec.json.format(msgspec.json.encode(site)).decode() + "\n"})
        return cls(path)

    def issue_node(self, folder: str, name: str, hosts: Sequence[str], valid: timedelta = VALID) -> dict[str, str]:
        """Create a node's key and certificate, and return its TLS files. Renewals are written to ``folder``."""
        return self._issue(folder, (NODE_CERT, NODE_KEY), name, [*hosts, *self.site.extra_hosts], valid)

    def issue_client(self, name: str, valid: timedelta = VALID) -> Path:
        """Write a profile that logs in as the user ``name`` with a new certificate, and return its folder."""
        if not _CLIENT_NAME.fullmatch(name) or name.endswith(f".{self.site.cluster}"):
            what = f"a client certificate needs a user name of up to 64 letters, digits and . _ - @, not {name!r}"
            raise CorgiError("invalid-argument", what)
        folder = ADMIN if name == ADMIN else f"client-{name}"
        if (self.path / folder / CLIENT_KEY).exists():
            hint = "renew it with corgi cluster tls renew, or delete the folder to create a new key"
            raise CorgiError("invalid-argument", f"{self.path / folder} already holds a certificate", hint=hint)
        settings = {"servers": self.site.servers, "ca": CA_FILE, "cert": CLIENT_CERT, "key": CLIENT_KEY}
        profile = "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in settings.items())
        files = self._issue(folder, (CLIENT_CERT, CLIENT_KEY), name, (), valid)
        write_files(self.path / folder, files | {PROFILE_FILE: profile})
        return self.path / folder

    def renew(self, valid: timedelta = VALID) -> list[Issued]:
        """Sign every issued certificate again with the signing CA, for the same name, hosts and key."""
        renewed = []
        for record in self._records():
            certificate = self._authority.renew(x.read_certificates(record)[0], valid)
            files = {record.name: x.certificate_text(certificate)}
            write_files(record.parent, files)
            write_files(self.path / record.parent.name, files | self._trust_file())
            path = self.path / record.parent.name / record.name
            renewed.append(Issued(path, x.name_of(certificate), certificate.not_valid_after_utc))
        return renewed

    def add_ca(self) -> None:
        """Create a new CA, which signs from now on. The earlier ones stay trusted."""
        self._authority = _new_authority(self.site)
        self._trust([*self._trusted, self._authority.certificate])  # first, so that a crash leaves a usable folder
        write_files(self._ca, {_CA_KEY: x.key_text(self._authority.key)})

    def drop_old_cas(self) -> int:
        """Trust only the signing CA, and return how many were dropped. All certificates must have been renewed."""
        signing = self._authority.certificate
        for record in self._records():
            if x.read_certificates(record)[0].issuer != signing.subject:
                what = f"the certificate of {record.parent.name} is still signed by an old CA"
                raise CorgiError("invalid-argument", what, hint="run corgi cluster tls renew, and install the result")
        dropped = len(self._trusted) - 1
        self._trust([signing])
        return dropped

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

    def _records(self) -> list[Path]:
        return sorted((self._ca / _ISSUED).glob("*/*.crt"))


def _new_authority(site: Site) -> Authority:
    return Authority.create(f"Corgi CA {site.cluster[:8]}-{os.urandom(4).hex()}")
