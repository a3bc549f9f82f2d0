"""The request for a node's TLS state. See the protocol reference."""

from typing import ClassVar

from corgi.base.ids import NodeId
from corgi.wire.messages import WireMessage, WireRequest


class DescribeTls(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks the receiving node for its TLS mode, its certificate and its remaining plaintext connections."""

    TYPE: ClassVar[int] = 45


class DescribeTlsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The TLS state of one node.

    Attributes:
        mode: "off", "allow", "prefer" or "require".
        name: The name that its certificate has or, without one, must have.
        expires_at_s: The Unix time at which its certificate or one of the certificate's issuers expires.
        issuer: The subject of the CA that its certificate chains to.
        trusted: The subjects of the CAs that it trusts.
        rejected: Why the current contents of its certificate files are not in use, or "".
        plaintext_peers: The nodes to which it has an unencrypted link.
        plaintext_clients: Its unencrypted client connections, on the native and Kafka ports.
        plaintext_hosts: Some of the hosts that those come from.
        issuer_ids: A digest of the name and key of each CA in its certificate's chain.
        trusted_ids: Those of the root CAs that it trusts.
        removed_names: The certificate names that belonged only to removed nodes.
    """

    TYPE: ClassVar[int] = 173
    node: NodeId
    mode: str = "off"
    name: str = ""
    expires_at_s: int = 0
    issuer: str = ""
    trusted: tuple[str, ...] = ()
    rejected: str = ""
    plaintext_peers: tuple[NodeId, ...] = ()
    plaintext_clients: int = 0
    plaintext_hosts: tuple[str, ...] = ()
    issuer_ids: tuple[str, ...] = ()
    trusted_ids: tuple[str, ...] = ()
    removed_names: tuple[str, ...] = ()
