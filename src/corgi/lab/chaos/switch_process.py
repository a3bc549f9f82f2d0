"""The process that creates a namespace for each end of the network and switches packets between them.

Usage: ``python -m corgi.lab.chaos.switch_process '{"ends": ["10.77.0.1", …], "seed": 1}'``

It prints one line of JSON: {"namespaces": [a path for each end]}, or {"error"} if kernel support or privileges are
missing. It then executes one command per line, {"source", "target", "condition": [as Condition], "reset"}, and answers
each with an empty line. It exits when stdin closes, and each namespace disappears with its last process.

The process itself runs in a namespace without devices, so it can reach only the ends.
"""

import gc
import json
import os
import random
import select
import sys
import time
from collections.abc import Iterable, Sequence

from corgi.lab.chaos.namespace import MTU, OWN, open_device, unshare
from corgi.lab.chaos.packets import address
from corgi.lab.chaos.switch import Condition, Out, Switch

PREFIX = 24
READ_BYTES = 64 * 1024
PACKETS_PER_TURN = 64  # read from one end before serving the others


class Devices:
    """The ends of the switch: one TUN device in each namespace."""

    def __init__(self, addresses: Sequence[str]) -> None:
        """Raises OSError."""
        self.files: list[int] = []
        self._namespaces: list[int] = []
        for text in addresses:
            unshare()
            self._namespaces.append(os.open(OWN, os.O_RDONLY))
            self.files.append(open_device(text, PREFIX))
        unshare()

    @property
    def paths(self) -> list[str]:
        """The paths for entering the namespaces, valid while this process runs."""
        return [f"/proc/{os.getpid()}/fd/{file}" for file in self._namespaces]

    def send(self, packets: Iterable[Out]) -> None:
        """Write the packets, dropping those that a device does not accept."""
        for end, packet in packets:
            try:
                os.write(self.files[end], packet)
            except OSError:
                continue


def serve(switch: Switch, devices: Devices) -> None:
    """Switch packets and execute commands until stdin closes."""
    ends = {file: end for end, file in enumerate(devices.files)}
    poll = select.epoll()
    for file in (0, *devices.files):
        poll.register(file, select.EPOLLIN)
    partial_line = b""
    while True:
        due = switch.next_due
        timeout_s = -1 if due is None else max(0.0, due - time.monotonic())
        for file, _ in poll.poll(timeout_s):
            if file:
                _forward_packets(switch, devices, file, ends[file])
                continue
            data = os.read(0, READ_BYTES)
            if not data:
                return
            *lines, partial_line = (partial_line + data).split(b"\n")
            for line in lines:
                _execute(switch, json.loads(line))
        if switch.next_due is not None:
            devices.send(switch.due(time.monotonic()))


def _forward_packets(switch: Switch, devices: Devices, file: int, end: int) -> None:
    now = time.monotonic()
    for _ in range(PACKETS_PER_TURN):
        try:
            packet = os.read(file, MTU)
        except BlockingIOError:
            return
        devices.send(switch.received(end, packet, now))


def _execute(switch: Switch, command: dict[str, object]) -> None:
    source, target, condition = command["source"], command["target"], command["condition"]
    assert isinstance(source, int)
    assert isinstance(target, int)
    assert isinstance(condition, list)
    switch.set(source, target, Condition(*condition))
    if command["reset"]:
        switch.reset(source, target)
    os.write(1, b"\n")


def main(arguments: list[str]) -> int:
    spec = json.loads(arguments[0])
    try:
        devices = Devices(spec["ends"])
    except OSError as error:
        os.write(1, json.dumps({"error": str(error)}).encode() + b"\n")
        return 1
    os.write(1, json.dumps({"namespaces": devices.paths}).encode() + b"\n")
    gc.freeze()
    serve(Switch([address(text) for text in spec["ends"]], random.Random(spec["seed"])), devices)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
