"""Requests to a provider over HTTPS."""

import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from corgi.base.errors import CorgiError
from corgi.client.transport.provider_http import request_json
from identity_provider import IdentityProvider


def certificate(name, key, ca_key, extension) -> bytes:
    """Return one without key usage and key identifiers, as those of MicroK8s and of older EKS clusters are."""
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string("CN=ca"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(days=1),
        not_valid_after=now + timedelta(days=1),
    )
    signed = builder.add_extension(extension, critical=True).sign(ca_key, hashes.SHA256())
    return signed.public_bytes(serialization.Encoding.PEM)


@pytest.fixture
def port(tmp_path):
    """The port of a provider with a certificate for localhost. Its CA is in ca.crt."""
    ca_key = ec.generate_private_key(ec.SECP256R1())
    key = ec.generate_private_key(ec.SECP256R1())
    (tmp_path / "ca.crt").write_bytes(certificate("ca", ca_key, ca_key, x509.BasicConstraints(True, None)))
    leaf = certificate("provider", key, ca_key, x509.SubjectAlternativeName([x509.DNSName("localhost")]))
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (tmp_path / "provider.pem").write_bytes(leaf + secret)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "provider.pem")
    provider = IdentityProvider()
    provider._server.socket = context.wrap_socket(provider._server.socket, server_side=True)
    with provider:
        yield provider._server.server_port


def test_ca_is_accepted_without_the_extensions_that_newer_pythons_require(port, tmp_path, monkeypatch):
    create_default_context = ssl.create_default_context

    def as_in_python_313(**options):
        context = create_default_context(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_313)
    assert request_json(f"https://localhost:{port}/keys", ca_file=str(tmp_path / "ca.crt"))[1]["keys"]


def test_certificate_needs_a_trusted_ca_and_the_hosts_name(port, tmp_path, monkeypatch):
    with pytest.raises(CorgiError, match="CERTIFICATE_VERIFY_FAILED"):
        request_json(f"https://localhost:{port}/keys")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    assert request_json(f"https://localhost:{port}/keys")[1]["keys"]
    with pytest.raises(CorgiError, match="mismatch"):
        request_json(f"https://127.0.0.1:{port}/keys")
