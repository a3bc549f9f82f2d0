"""Whether one node accepts the certificate of another, judged from their TLS states."""

from __future__ import annotations

from corgi.wire.tls_messages import DescribeTlsReply


def distrust(own: DescribeTlsReply, other: DescribeTlsReply) -> list[str]:
    """Return why ``own`` would refuse the CA of ``other``, or nothing."""
    if not (own.trusted_ids and other.issuer_ids) or not set(own.trusted_ids).isdisjoint(other.issuer_ids):
        return []
    text = f"node {own.node} does not trust {other.issuer}, the CA of node {other.node}"
    return [f"{text}; it trusts a CA with that name but another key" if other.issuer in own.trusted else text]
