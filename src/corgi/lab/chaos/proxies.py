"""A network of TCP proxies, which needs no privileges.

Each pair of nodes has one link, which the lower id dials, and clients have one link to each node. All links run in one
child process, ``links_process``.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import cast, override

from corgi.lab.chaos.command_process import CommandProcess
from corgi.lab.chaos.links import IN, LOOPBACK, OUT
from corgi.lab.chaos.network import CLIENTS, Network


@dataclass(slots=True)
class _State:
    """The condition of one link."""

    blocked: list[bool] = field(default_factory=lambda: [False, False])
    delay_s: list[float] = field(default_factory=lambda: [0.0, 0.0])
    refused: bool = False
    bytes_max: list[int] = field(default_factory=lambda: [0, 0])
    bytes_per_s: list[int] = field(default_factory=lambda: [0, 0])


class Proxies(Network):
    """Proxies in front of the nodes' real ports. ``port(a, b)`` is the port that ``a`` dials to reach ``b``."""

    def __init__(self, ports: Mapping[int, int]) -> None:
        super().__init__(ports)
        nodes = self.nodes
        pairs = [(CLIENTS, node) for node in nodes]
        pairs += [(low, high) for low in nodes for high in nodes if low < high]
        self._links = {pair: number for number, pair in enumerate(pairs)}
        self._states = [_State() for _ in pairs]
        self._process = CommandProcess("corgi.lab.chaos.links_process", [(LOOPBACK, ports[high]) for _, high in pairs])
        self._ports = cast("list[int]", self._process.greeting)

    def port(self, dialling: int, listening: int) -> int:
        """Return the port of a link. ``dialling`` is CLIENTS or the lower node id."""
        return self._ports[self._links[dialling, listening]]

    @override
    def hold(self, source: int, target: int) -> None:
        number, direction = self._direction(source, target)
        self._states[number].blocked[direction] = True
        self._apply(number)

    @override
    def slow(self, source: int, target: int, delay_s: float) -> None:
        number, direction = self._direction(source, target)
        self._states[number].delay_s[direction] = delay_s
        self._apply(number)

    @override
    def drop_large(self, source: int, target: int, bytes_max: int) -> None:
        number, direction = self._direction(source, target)
        self._states[number].bytes_max[direction] = bytes_max
        self._apply(number)

    @override
    def throttle(self, source: int, target: int, bytes_per_s: int) -> None:
        number, direction = self._direction(source, target)
        self._states[number].bytes_per_s[direction] = bytes_per_s
        self._apply(number)

    @override
    def refuse(self, one: int, other: int) -> None:
        number, _ = self._direction(one, other)
        self._states[number].refused = True
        self._apply(number)

    @override
    def reset(self, one: int, other: int) -> None:
        number, _ = self._direction(one, other)
        self._apply(number, reset=True)

    @override
    def heal(self, *, reset: bool = False) -> None:
        """Heal all links. Held data is delivered, or with ``reset`` discarded together with its connections."""
        for number, state in enumerate(self._states):
            if state != _State():
                broken = any(state.blocked)
                self._states[number] = _State()
                if reset and broken:  # reset while still held, so that no held data is delivered
                    self._send(number, _State([True, True]), reset=True)
                self._apply(number)

    @override
    def close(self) -> None:
        self._process.close()

    def _direction(self, source: int, target: int) -> tuple[int, int]:
        if source < target:
            return self._links[source, target], OUT
        return self._links[target, source], IN

    def _apply(self, number: int, *, reset: bool = False) -> None:
        self._send(number, self._states[number], reset=reset)

    def _send(self, number: int, state: _State, *, reset: bool) -> None:
        self._process.send({"link": number, "condition": asdict(state), "reset": reset})
