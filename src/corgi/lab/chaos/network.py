"""The interface for injecting network faults, implemented by proxies and by namespaces."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

CLIENTS = 0  # stands for all clients where a node is expected


class Network(ABC):
    """A network with a breakable link between every two nodes, and between the clients and each node."""

    def __init__(self, nodes: Iterable[int]) -> None:
        self.nodes: Sequence[int] = sorted(nodes)

    @abstractmethod
    def hold(self, source: int, target: int) -> None:
        """Block all traffic from ``source`` to ``target``."""

    @abstractmethod
    def slow(self, source: int, target: int, delay_s: float) -> None:
        """Delay the traffic from ``source`` to ``target``."""

    @abstractmethod
    def drop_large(self, source: int, target: int, bytes_max: int) -> None:
        """Stall each connection from ``source`` to ``target`` at its first packet of more than ``bytes_max``."""

    @abstractmethod
    def throttle(self, source: int, target: int, bytes_per_s: int) -> None:
        """Limit the bandwidth of each connection from ``source`` to ``target``."""

    @abstractmethod
    def refuse(self, one: int, other: int) -> None:
        """Reset existing connections and refuse new ones."""

    @abstractmethod
    def reset(self, one: int, other: int) -> None:
        """Reset existing connections once."""

    @abstractmethod
    def heal(self, *, reset: bool = False) -> None:
        """Remove all faults. With ``reset``, connections on blocked links are reset."""

    @abstractmethod
    def close(self) -> None:
        """Stop the network's processes. Idempotent."""

    def cut(self, one: int, other: int) -> None:
        """Block the traffic in both directions."""
        self.hold(one, other)
        self.hold(other, one)

    def isolate(self, node: int, others: Iterable[int] = ()) -> None:
        """Partition a node from ``others``, by default from all nodes. Clients still reach it."""
        for other in others or self.nodes:
            if other != node:
                self.cut(node, other)


class PacketNetwork(Network):
    """A network that carries packets. The endpoints must retransmit the packets that it drops."""

    @abstractmethod
    def lose(self, source: int, target: int, *, loss: float, twice: float, astray: float) -> None:
        """Set the probabilities that a packet from ``source`` is dropped, duplicated or reordered."""
