"""The peer handshake: builds this node's PeerHello and validates a peer's. Does no I/O."""

from corgi.base import levels
from corgi.base.cluster.incarnation import EARLIER_RELEASE, FoundingState
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.levels import Level
from corgi.broker.options import NodeOptions
from corgi.core.paxos.catalog import PEER_VERSION, PEER_VERSION_MIN
from corgi.core.paxos.node_messages import PeerHello
from corgi.wire.session import common_version

DATA = "data"
BEAT = "beat"
PURPOSES = (DATA, BEAT)  # the two links to each peer
KNOCK = "knock"  # a connection that only asks to be dialled
FOUND = "found"  # a connection that only exchanges founding states


def make_hello(
    options: NodeOptions,
    purpose: str,
    level: Level = levels.FIRST,
    *,
    target: int = 0,
    founding: FoundingState = EARLIER_RELEASE,
) -> PeerHello:
    """Return this node's first frame on a connection for ``purpose``, at feature level ``level``."""
    own = options.node
    return PeerHello(
        _version_min(level, purpose),
        PEER_VERSION,
        options.cluster,
        options.node,
        options.incarnation,
        options.boot,
        purpose,
        options.groups,
        options.memory_groups,
        target,
        founding=None if founding.incarnation == EARLIER_RELEASE.incarnation and purpose != FOUND else founding,
        advertised=options.addresses.get(own),
        kafka={name: addresses[own] for name, addresses in options.kafka.items() if own in addresses},
    )


def _version_min(level: Level, purpose: str) -> int:
    """Return the protocol version that a node requires of its peers."""
    if purpose == FOUND:  # an empty disk is at the newest level, but may belong to a cluster at an earlier one
        return PEER_VERSION_MIN
    return max(PEER_VERSION_MIN, levels.PEER_VERSIONS[level])


def outdated_node(node: int | None) -> CorgiError:
    """Return the error about a peer of an unsupported release. Both nodes log its message, so that has the remedy."""
    return CorgiError(
        "unsupported-version",
        f"node {node} runs a release before 0.11.0, which cannot link to 0.12.0 or later; stop all nodes "
        "and start them with the new release, or first roll the cluster to 0.11.0 and run: corgi cluster level --raise",
    )


def _outdated_cluster(own: int, peer: int) -> CorgiError:
    """Return the error about a peer of the previous release that still accepts older ones, because of its level.

    A link to it would activate the served level, although its cluster still allows older programs and a rollback.
    """
    return CorgiError(
        "unsupported-version",
        f"node {own} needs feature level {levels.SERVED}, which node {peer} has not activated; start node {own} with "
        "0.11.0 again and run: corgi cluster level --raise, or stop all nodes and start them with the new release",
    )


def check_hello(
    options: NodeOptions,
    hello: PeerHello,
    *,
    expected: NodeId | None = None,
    purpose: str | None = None,
    level: Level = levels.FIRST,
) -> int:
    """Validate ``hello`` and return the protocol version to use. The dialling side sets ``expected`` and ``purpose``.

    Raises CorgiError "unsupported-version" (also if the peer does not support ``level``) or "wrong-cluster". Raises
    "invalid-configuration" if the peer is not a member, is not the expected node, is this node, or has a different
    number of groups.
    """
    if hello.version_max < PEER_VERSION_MIN:
        raise outdated_node(hello.node)
    if level < levels.SERVED and hello.version_min < PEER_VERSION_MIN and hello.purpose != FOUND:
        raise _outdated_cluster(options.node, hello.node)
    version = common_version((_version_min(level, hello.purpose), PEER_VERSION), (hello.version_min, hello.version_max))
    if hello.cluster != options.cluster:
        raise CorgiError(
            "wrong-cluster",
            f"node {options.node} belongs to cluster {options.cluster.hex()}, not to {hello.cluster.hex()}",
        )
    if hello.node == options.node:
        raise _misconfigured(f"node {options.node} has connected to itself, or a second node has its id")
    if hello.target not in (0, options.node):
        raise _misconfigured(f"the address of node {hello.target} is answered by node {options.node}")
    newer = hello.purpose == KNOCK and options.node < hello.node < 2**16  # it may have joined while this node was down
    if hello.node not in options.members and not newer:
        raise _misconfigured(f"node {hello.node} is not a member known to node {options.node}")
    if expected is not None and hello.node != expected:
        raise _misconfigured(f"the address of node {expected} is answered by node {hello.node}")
    if hello.groups != options.groups:
        raise _misconfigured(f"node {options.node} has {options.groups} groups, node {hello.node} has {hello.groups}")
    if hello.memory_groups != options.memory_groups:
        here, there = options.memory_groups, hello.memory_groups
        raise CorgiError(
            "invalid-configuration",
            f"node {options.node} has {here} memory groups, node {hello.node} has {there}",
            hint=(
                "the count is fixed when a data folder is created: start the mismatched node in an empty folder "
                "with --rejoin and the same memory_groups as the others"
            ),
        )
    if hello.purpose not in (*PURPOSES, KNOCK, FOUND) or (purpose is not None and hello.purpose != purpose):
        raise CorgiError("malformed-frame", f"unexpected connection purpose {hello.purpose[:20]!r}")
    if len(hello.incarnation) != len(options.incarnation):
        raise CorgiError("malformed-frame", f"an incarnation must have {len(options.incarnation)} bytes")
    return version


def same_process(one: PeerHello, other: PeerHello) -> bool:
    """Return whether two handshakes with the same node id come from the same process."""
    return (one.incarnation, one.boot) == (other.incarnation, other.boot)


def _misconfigured(message: str) -> CorgiError:
    return CorgiError("invalid-configuration", message, hint="check node ids, addresses and groups of all members")
