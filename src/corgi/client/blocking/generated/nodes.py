"""Generated from ``corgi.client.admin.nodes``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import Sequence

from corgi.client.admin.nodes import INVITE_S, ClusterNode, Plan
from corgi.client.admin.nodes import Nodes as AsyncNodes
from corgi.client.admin.stop_check import StopCheck
from corgi.client.arguments import Duration
from corgi.client.blocking.loop_thread import LoopThread
from corgi.wire.tls_messages import DescribeTlsReply


class Nodes:
    """The synchronous form of `Nodes`."""

    def __init__(self, thread: LoopThread, nodes: AsyncNodes) -> None:
        self._thread = thread
        self._nodes = nodes

    def list(self) -> tuple[ClusterNode, ...]:
        """Return all nodes, with the number of Paxos groups on each."""
        return self._thread.call(self._nodes.list)

    def plan(self, *, drain: Sequence[int] = ()) -> Plan:
        """Return the pending replica moves and their reasons, without changing anything.

        Args:
            drain: Plan as if these nodes were also being drained.

        Raises:
            CorgiError: "invalid-argument" if a node does not exist, or if no node would remain.
        """
        return self._thread.call(lambda: self._nodes.plan(drain=drain))

    def safe_to_stop(self, *nodes: int) -> StopCheck:
        """Check whether these nodes can be stopped together without making any data unavailable.

        Each of their Paxos groups must keep a majority of replicas that are reachable, voting and caught up. With TLS,
        the nodes must also be able to start and reconnect with their certificate files. The answer reserves nothing,
        so stop one set of nodes at a time.

        Raises:
            CorgiError: "invalid-argument" if no node is given, or if a node does not exist.
        """
        return self._thread.call(lambda: self._nodes.safe_to_stop(*nodes))

    def stop_checks(self) -> dict[int, StopCheck]:
        """Return the result of `safe_to_stop` for each node on its own, from one round of requests."""
        return self._thread.call(self._nodes.stop_checks)

    def set_replicas(self, replicas: int) -> None:
        """Set the replication factor of the Paxos groups. Returns without waiting for the moves.

        Args:
            replicas: The number of nodes per group. If the cluster has fewer nodes, all of them are used.
        """
        self._thread.call(lambda: self._nodes.set_replicas(replicas))

    def groups(self) -> int:
        """Return the number of Paxos groups that store ordinary topics."""
        return self._thread.call(self._nodes.groups)

    def set_groups(self, groups: int) -> None:
        """Add Paxos groups for new topics and partitions, and wait up to 10 s for them to start.

        Existing partitions stay in their Paxos groups. This cannot be undone.

        Args:
            groups: The new total, without memory groups and those of topics with their own replication factor.

        Raises:
            CorgiError: "invalid-argument" if the cluster has more already, or if all kinds together would exceed 1,024.
                "no-quorum" if fewer nodes than the replication factor are reachable.
        """
        self._thread.call(lambda: self._nodes.set_groups(groups))

    def settings(self) -> dict[str, int]:
        """Return the cluster settings, including those that have their default."""
        return self._thread.call(self._nodes.settings)

    def configure(self, **settings: int | str | None) -> None:
        """Change cluster settings.

        Args:
            **settings: `retention_ms` and `retention_bytes` are the defaults of new topics.
                `transaction_timeout_max_ms` limits the transaction timeout of Kafka producers.
                `offset_expiry_ms` and `transactional_id_expiry_ms` say when idle
                consumer groups and transactional IDs are deleted. None selects a default.
        """
        self._thread.call(lambda: self._nodes.configure(**settings))

    def pause(self) -> None:
        """Stop starting replica moves, including those that restore a missing replica. Moves in progress finish."""
        self._thread.call(self._nodes.pause)

    def resume(self) -> None:
        """Resume replica moves."""
        self._thread.call(self._nodes.resume)

    def invite(self, *, valid: Duration = INVITE_S, count: int = 1) -> str:
        """Create a join token for new nodes. The cluster stores only its hash.

        Args:
            valid: How long the token can be used.
            count: How many nodes can join with it.

        Returns:
            The token, for ``corgi server --join HOST:PORT --token TOKEN``.
        """
        return self._thread.call(lambda: self._nodes.invite(valid=valid, count=count))

    def replace(self, node: int, *, valid: Duration = INVITE_S) -> str:
        """Create a join token for one node that replaces ``node``, which is then drained and removed.

        Args:
            node: The node to replace.
            valid: How long the token can be used.

        Returns:
            The token, for ``corgi server --join HOST:PORT --token TOKEN``.
        """
        return self._thread.call(lambda: self._nodes.replace(node, valid=valid))

    def drain(self, node: int, *, cancel: bool = False, force: bool = False) -> None:
        """Move all replicas off a node, to decommission it. Returns without waiting for the moves.

        Args:
            node: The node to drain.
            cancel: Cancel the drain, so that the node hosts its share again.
            force: Drain even if fewer nodes than the replication factor would remain.

        Raises:
            CorgiError: "invalid-argument" if too few nodes would remain.
        """
        self._thread.call(lambda: self._nodes.drain(node, cancel=cancel, force=force))

    def remove(self, node: int, *, force: bool = False) -> int | None:
        """Remove a drained node from the cluster.

        Args:
            node: The node to remove.
            force: Remove it even if its spool still holds messages.

        Returns:
            The bytes left in its spool, or None if the node does not respond.

        Raises:
            CorgiError: "invalid-argument" if the node still hosts replicas or has spooled messages.
        """
        return self._thread.call(lambda: self._nodes.remove(node, force=force))

    def tls(self) -> tuple[DescribeTlsReply, ...]:
        """Return the TLS mode, certificate and plaintext connections of each connected node, ordered by node id."""
        return self._thread.call(self._nodes.tls)
