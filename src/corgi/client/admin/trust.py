"""Whether one node accepts the certificate of another, judged from their TLS states."""

from corgi.wire.tls_messages import DescribeTlsReply


def distrust(own: DescribeTlsReply, other: DescribeTlsReply) -> list[str]:
    """Return why ``own`` would refuse the CA of ``other``, or nothing. Without IDs, the names are compared."""
    if own.trusted_ids and other.issuer_ids:
        trusted = not set(own.trusted_ids).isdisjoint(other.issuer_ids)
    else:
        trusted = not own.trusted or not other.issuer or other.issuer in own.trusted
    if trusted:
        return []
    text = f"node {own.node} does not trust {other.issuer}, the CA of node {other.node}"
    return [f"{text}; it trusts a CA with that name but another key" if other.issuer in own.trusted else text]
