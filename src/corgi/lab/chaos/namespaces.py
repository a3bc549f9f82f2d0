"""A packet-level network: one namespace for each node and one for the clients, joined by a switch.

It needs Linux and the privilege to create namespaces, and does not touch the machine's own network. The namespaces
reach only each other, through ``switch_process``, which drops, delays, duplicates and reorders packets. TCP therefore
retransmits, backs off and resets as it does on a real faulty network.

The conductor runs in an additional observer namespace, whose links never fail.
"""

import contextlib
import random
from collections.abc import Iterator
from typing import Literal, cast, override

from corgi.base.errors import CorgiError
from corgi.lab.chaos.command_process import CommandProcess
from corgi.lab.chaos.namespace import standing_in
from corgi.lab.chaos.network import CLIENTS, PacketNetwork
from corgi.lab.chaos.switch import CALM, Condition

_SUBNET = "10.77.0"
_CLIENTS_HOST, _OBSERVER_HOST = 100, 101


class Namespaces(PacketNetwork):
    """The network. Create it with ``made``."""

    def __init__(self, nodes: int) -> None:
        """Raises CorgiError "invalid-argument" if the kernel lacks support or the process lacks privileges."""
        super().__init__(range(1, nodes + 1))
        ends = [self.host(end) for end in (CLIENTS, *self.nodes)] + [f"{_SUBNET}.{_OBSERVER_HOST}"]
        seed = random.SystemRandom().randrange(2**32)
        self._process = CommandProcess("corgi.lab.chaos.switch_process", {"ends": ends, "seed": seed})
        greeting = cast("dict[str, object]", self._process.greeting)
        if "error" in greeting:
            self._process.close()
            hint = "run as root, with /dev/net/tun there, or use --network proxies"
            raise CorgiError("invalid-argument", f"network namespaces cannot be made: {greeting['error']}", hint=hint)
        self._paths = cast("list[str]", greeting["namespaces"])
        self._conditions: dict[tuple[int, int], Condition] = {}

    def host(self, end: int) -> str:
        """Return the address of a node, or of the clients."""
        return f"{_SUBNET}.{end or _CLIENTS_HOST}"

    def path(self, end: int) -> str:
        """Return the path of the namespace of a node or of the clients, for ``namespace.enter``."""
        return self._paths[end]

    @property
    def observer(self) -> str:
        """The path of the namespace from which every node is always reachable."""
        return self._paths[-1]

    @override
    def hold(self, source: int, target: int) -> None:
        self._set(source, target, self._condition(source, target)._replace(blocked=True))

    @override
    def slow(self, source: int, target: int, delay_s: float) -> None:
        self._set(source, target, self._condition(source, target)._replace(delay_s=delay_s))

    @override
    def drop_large(self, source: int, target: int, bytes_max: int) -> None:
        self._set(source, target, self._condition(source, target)._replace(bytes_max=bytes_max))

    @override
    def throttle(self, source: int, target: int, bytes_per_s: int) -> None:
        self._set(source, target, self._condition(source, target)._replace(bytes_per_s=bytes_per_s))

    @override
    def lose(self, source: int, target: int, *, loss: float, twice: float, astray: float) -> None:
        condition = self._condition(source, target)
        self._set(source, target, condition._replace(loss=loss, twice=twice, astray=astray))

    @override
    def refuse(self, one: int, other: int) -> None:
        for source, target in ((one, other), (other, one)):
            self._set(source, target, self._condition(source, target)._replace(refused=True))

    @override
    def reset(self, one: int, other: int) -> None:
        self._apply(one, other, reset=True)

    @override
    def heal(self, *, reset: bool = False) -> None:
        """Heal all links. TCP retransmits lost packets, and with ``reset`` those are answered with a reset."""
        for (source, target), condition in list(self._conditions.items()):
            del self._conditions[source, target]
            self._apply(source, target, reset=reset and condition.blocked)

    @override
    def close(self) -> None:
        self._process.close()

    def _condition(self, source: int, target: int) -> Condition:
        return self._conditions.get((source, target), CALM)

    def _set(self, source: int, target: int, condition: Condition) -> None:
        self._conditions[source, target] = condition
        self._apply(source, target)

    def _apply(self, source: int, target: int, *, reset: bool = False) -> None:
        condition = self._condition(source, target)
        self._process.send({"source": source, "target": target, "condition": condition, "reset": reset})


@contextlib.contextmanager
def made(nodes: int) -> Iterator[Namespaces]:
    """Create the network and move the calling thread to its observer namespace. Enter before starting an event loop.

    Raises CorgiError "invalid-argument" if the network cannot be created.
    """
    network = Namespaces(nodes)
    try:
        with standing_in(network.observer):
            yield network
    finally:
        network.close()


@contextlib.contextmanager
def chosen(wanted: Literal["auto", "namespaces", "proxies"], nodes: int) -> Iterator[tuple[Namespaces | None, str]]:
    """Yield the network as ``made`` does, or None for proxies, together with the reason for any fallback to proxies."""
    with contextlib.ExitStack() as stack:
        network, reason = None, ""
        if wanted != "proxies":
            try:
                network = stack.enter_context(made(nodes))
            except CorgiError as error:
                if wanted == "namespaces":
                    raise
                reason = error.message
        yield network, reason
