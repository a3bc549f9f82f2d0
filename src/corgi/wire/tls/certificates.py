"""Creating and reading X.509 certificates. Keys are ECDSA P-256, and certificates follow RFC 5280's strict rules."""

import hashlib
import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from corgi.base.errors import CorgiError
from corgi.wire.tls.contexts import read_pem

CA_VALID = timedelta(days=3650)
VALID = timedelta(days=365)
BACKDATE = timedelta(hours=1)  # so that a machine whose clock is behind accepts a new certificate
COMMON_NAME_BYTES_MAX = 64  # RFC 5280

Certificate = x509.Certificate
PrivateKey = ec.EllipticCurvePrivateKey


@dataclass(frozen=True, slots=True)
class Authority:
    """A CA that can sign: its certificate and private key."""

    certificate: x509.Certificate
    key: PrivateKey

    @classmethod
    def create(cls, name: str) -> Self:
        """Create a self-signed CA that can sign only leaf certificates."""
        key, subject = new_key(), _subject(name)
        builder = _builder(subject, subject, key.public_key(), key, CA_VALID)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        return cls(builder.add_extension(_key_usage(ca=True), critical=True).sign(key, hashes.SHA256()), key)

    def sign(
        self, name: str, public_key: CertificatePublicKeyTypes, hosts: Sequence[str] = (), valid: timedelta = VALID
    ) -> x509.Certificate:
        """Sign a node's certificate or, without ``hosts``, one that only a client can use.

        Raises CorgiError "invalid-argument" for an unusable name or host.
        """
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if hosts else [])]
        builder = (
            _builder(_subject(name), self.certificate.subject, public_key, self.key, valid)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        )
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_host_entry, hosts)), critical=False)
        return builder.sign(self.key, hashes.SHA256())


def new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def key_text(key: PrivateKey) -> str:
    """Return the key in unencrypted PKCS #8 PEM format, which OpenSSL and Java both read."""
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return key.private_bytes(*form).decode()


def certificate_text(*certificates: x509.Certificate) -> str:
    """Return the certificates in PEM format."""
    return "".join(one.public_bytes(serialization.Encoding.PEM).decode() for one in certificates)


def read_key(path: Path) -> PrivateKey:
    """Read a key that ``key_text`` wrote. Raises CorgiError "invalid-configuration"."""
    try:
        key = serialization.load_pem_private_key(read_pem(path, "key"), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, PrivateKey):
        raise CorgiError("invalid-configuration", f"{path} is not an unencrypted elliptic-curve private key")
    return key


def read_certificates(path: str | Path) -> list[x509.Certificate]:
    """Read a PEM file with at least one certificate. Raises CorgiError "invalid-configuration"."""
    try:
        return x509.load_pem_x509_certificates(read_pem(path, "certificate"))
    except ValueError, x509.InvalidVersion:
        raise CorgiError("invalid-configuration", f"{path} contains a malformed certificate, or none") from None


def trust_chain(presented: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return a verified certificate, followed by its issuers. Trusted issuers are preferred, then later expiries."""
    candidates = sorted([*presented, *trusted], key=lambda one: (one in trusted, one.not_valid_after_utc), reverse=True)
    chain = [presented[0]]
    while True:
        used = set(map(authority_id, chain))
        issuers = [one for one in candidates if is_signed_by(chain[-1], one) and authority_id(one) not in used]
        if not issuers:
            return chain
        chain.append(issuers[0])


def is_signed_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether ``issuer`` has the right name and key. For an unsupported algorithm, the name decides."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature:
        return False
    except UnsupportedAlgorithm:
        return certificate.issuer == issuer.subject
    return True


def authority_id(certificate: x509.Certificate) -> str:
    """Return a digest of a CA's name and public key. It stays the same if the CA's certificate is merely extended."""
    form = (serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    try:
        key = certificate.public_key().public_bytes(*form)
    except ValueError, UnsupportedAlgorithm:
        key = certificate.tbs_certificate_bytes
    return hashlib.sha256(certificate.subject.public_bytes() + key).hexdigest()[:32]


def name_of(certificate: x509.Certificate) -> str:
    """Return the common name."""
    return "".join(str(one.value) for one in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME))


def hosts_of(certificate: x509.Certificate) -> list[str]:
    """Return the host names and IP addresses for which the certificate is valid."""
    entries = [one.value for one in certificate.extensions if isinstance(one.value, x509.SubjectAlternativeName)]
    return [str(host.value) for entry in entries for host in entry]


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: CertificatePublicKeyTypes, signer: PrivateKey, valid: timedelta
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder(issuer, subject, public_key, x509.random_serial_number(), extensions=[])
        .not_valid_before(now - BACKDATE)
        .not_valid_after(now + valid)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )


def _key_usage(*, ca: bool) -> x509.KeyUsage:
    unused = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement")
    others = dict.fromkeys((*unused, "encipher_only", "decipher_only"), False)
    return x509.KeyUsage(digital_signature=True, key_cert_sign=ca, crl_sign=ca, **others)


def _subject(name: str) -> x509.Name:
    if not name.isprintable() or not 1 <= len(name.encode()) <= COMMON_NAME_BYTES_MAX:
        what = f"a certificate name must have 1 to {COMMON_NAME_BYTES_MAX} bytes of printable text, not {name!r}"
        raise CorgiError("invalid-argument", what)
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _host_entry(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host.rstrip(".").encode("idna").decode())
    except ValueError:
        raise CorgiError("invalid-argument", f"{host!r} is not a host name or an IP address") from None
