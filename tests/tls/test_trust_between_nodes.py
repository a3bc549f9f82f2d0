"""What ``corgi cluster tls`` and the safe-to-stop check conclude from the nodes' CAs."""

import itertools
import ssl
import time
from pathlib import Path

import msgspec
import pytest
from certificate_support import HOUR, dated, mount, secret
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from corgi.client.admin.stop_check import check_stop
from corgi.client.admin.tls_report import summarise
from corgi.client.admin.trust import distrust
from corgi.wire.messages import StatusReply
from corgi.wire.tls.certificates import VALID, Authority, certificate_text
from corgi.wire.tls.identity import Identity, load_identity
from corgi.wire.tls.verification import handshake
from corgi.wire.tls_messages import DescribeTlsReply

pytestmark = pytest.mark.long


OLD, TWIN = Authority.create("CA"), Authority.create("CA")


def signed_ca(subject: Authority, issuer: Authority) -> Authority:
    """Return a CA that ``issuer`` has signed, and that may sign other CAs."""
    old = subject.certificate
    fields = (issuer.certificate.subject, old.subject, old.public_key(), 1)
    builder = x509.CertificateBuilder(*fields, old.not_valid_before_utc, old.not_valid_after_utc, [])
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    return Authority(builder.sign(issuer.key, hashes.SHA256()), subject.key)


def reply_of(node: int, identity: Identity) -> DescribeTlsReply:
    fields = ("name", "expires_at_s", "issuer", "trusted", "issuer_ids", "trusted_ids")
    return DescribeTlsReply(node, "require", **{name: getattr(identity, name) for name in fields})


def identity_of(folder: Path, signer: Authority, *trusted: Authority, sent: tuple[Authority, ...] = ()) -> Identity:
    files = secret("node", signer) | {"ca.crt": certificate_text(*[one.certificate for one in trusted])}
    files["tls.crt"] += certificate_text(*[one.certificate for one in sent])
    return load_identity(*mount(folder, files))


def test_report_agrees_with_real_handshakes(tmp_path: Path) -> None:
    root = signed_ca(*[Authority.create("root")] * 2)
    middle = signed_ca(Authority.create("middle"), root)
    extended = Authority(dated(OLD.certificate, OLD, -HOUR, 20 * VALID), OLD.key)
    identities = [
        identity_of(tmp_path, OLD, OLD),
        identity_of(tmp_path, OLD, extended),
        identity_of(tmp_path, OLD, TWIN, OLD),
        identity_of(tmp_path, TWIN, TWIN, OLD),
        identity_of(tmp_path, TWIN, TWIN),
        identity_of(tmp_path, middle, root, sent=(middle,)),
        identity_of(tmp_path, middle, root, middle),
        identity_of(tmp_path, OLD, OLD, middle),
    ]
    for (i, own), (j, other) in itertools.product(enumerate(identities), repeat=2):
        try:
            other.accepting.verify_mode = ssl.CERT_NONE  # only one direction is compared
            handshake(other.accepting, own.dialling)
            accepted = True
        except ssl.SSLError:
            accepted = False
        assert accepted == (not distrust(reply_of(1, own), reply_of(2, other))), (i, j)


def test_expiry_is_that_of_the_real_issuer(tmp_path: Path) -> None:
    ending = Authority(dated(OLD.certificate, OLD, -HOUR, HOUR), OLD.key)
    assert identity_of(tmp_path, OLD, ending, TWIN).expires_at_s < time.time() + 3_601
    assert identity_of(tmp_path, OLD, ending, OLD).expires_at_s > time.time() + 86_400


def test_cas_with_one_name_count_as_different(tmp_path: Path) -> None:
    replies = [reply_of(1, identity_of(tmp_path, OLD, OLD)), reply_of(2, identity_of(tmp_path, OLD, OLD))]
    assert summarise([1, 2], replies, time.time())["next"] == "all connections use TLS"
    replies[1] = reply_of(2, identity_of(tmp_path, OLD, OLD, TWIN))
    assert "trust different CAs" in summarise([1, 2], replies, time.time())["next"]


def test_nodes_that_report_no_ids_are_compared_by_name(tmp_path: Path) -> None:
    new = reply_of(1, identity_of(tmp_path, OLD, OLD))
    old = msgspec.structs.replace(new, node=2, issuer_ids=(), trusted_ids=())
    assert distrust(new, old) == distrust(old, new) == []
    assert distrust(new, msgspec.structs.replace(old, issuer="CN=x")) == [
        "node 1 does not trust CN=x, the CA of node 2"
    ]


@pytest.mark.parametrize(
    ("own", "other", "reason"),
    [
        ({}, {}, None),
        ({}, {"rejected": "missing"}, None),
        ({}, {"mode": "off", "expires_at_s": 0}, None),
        ({"rejected": "missing"}, {}, "has rejected its certificate files"),
        ({"expires_at_s": 999}, {}, "node 1 has expired"),
        ({"expires_at_s": 1_299}, {}, "expires within 5 minutes"),
        ({}, {"expires_at_s": 999}, "reconnect to node 2: the certificate of node 2 has expired"),
        ({"issuer_ids": ("b",)}, {}, "node 2 does not trust"),
        ({"trusted_ids": ("b",)}, {}, "node 1 does not trust"),
    ],
)
def test_stop_needs_a_way_back(own: dict[str, object], other: dict[str, object], reason: str | None) -> None:
    good = {"mode": "require", "expires_at_s": 1_300, "issuer_ids": ("a",), "trusted_ids": ("a",)}
    tls = [DescribeTlsReply(1, **good | own), DescribeTlsReply(2, **good | other)]
    status = StatusReply(
        **{field.name: () for field in msgspec.structs.fields(StatusReply) if field.required}
        | {"node": 1, "counters": {}}
    )
    check = check_stop({1}, {1, 2}, [status], tls, 1_000)
    assert [reason in why for why in check.reasons] == ([] if reason is None else [True])
