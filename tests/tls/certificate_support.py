"""Certificates as an external CA issues them, and files as Kubernetes mounts them."""

import shutil
import tempfile
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from corgi.wire.tls import certificates as x

HOUR = timedelta(hours=1)


def dated(certificate: x.Certificate, signer: x.Authority, start: timedelta, end: timedelta) -> x.Certificate:
    """Sign a certificate again, with dates relative to now."""
    now, old = datetime.now(UTC), certificate
    fields = (old.issuer, old.subject, old.public_key(), x509.random_serial_number(), now + start, now + end)
    return x509.CertificateBuilder(*fields, list(old.extensions)).sign(signer.key, hashes.SHA256())


def secret(
    name: str,
    authority: x.Authority,
    hosts: Sequence[str] = ("127.0.0.1",),
    *,
    start: timedelta = -HOUR,
    end: timedelta = x.VALID,
    trusted: str = "",
) -> dict[str, str]:
    """Return the files of a cert-manager Secret with a new key. ``trusted`` has further CAs."""
    key = x.new_key()
    certificate = dated(authority.sign(name, key.public_key(), hosts), authority, start, end)
    cas = trusted + x.certificate_text(authority.certificate)
    return {"tls.crt": x.certificate_text(certificate), "tls.key": x.key_text(key), "ca.crt": cas}


def mount(folder: Path, files: Mapping[str, str]) -> list[str]:
    """Update a volume as the kubelet does, by swapping the link ``..data``. Return the CA, cert and key paths."""
    data, staged = folder / "..data", folder / "..data_tmp"
    old = data.resolve() if data.exists() else None
    version = Path(tempfile.mkdtemp(prefix="..", dir=folder))
    for name, text in files.items():
        (version / name).write_text(text)
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")
    staged.symlink_to(version.name)
    staged.replace(data)
    if old is not None:
        shutil.rmtree(old)
    return [str(folder / name) for name in ("ca.crt", "tls.crt", "tls.key")]
