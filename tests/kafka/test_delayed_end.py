"""Real clients behind a proxy that delays an EndTxn until the producer's next transaction is about to end."""

import socket
import struct
import threading
from contextlib import suppress

import pytest
from foreign import each, run
from group_support import PARTITIONS

from corgi.broker.kafka.errors import Code
from process_cluster import ProcessCluster

pytestmark = pytest.mark.long

HOST = "127.0.0.1"
END_TXN = 26
SIZE = struct.Struct(">i")
API = struct.Struct(">hh")  # key and version, after the size
END_ERROR = struct.Struct(">13xh")  # after the size, the header and the throttle time


def frame_from(connection: socket.socket) -> bytes:
    """Return one request or response with its size, or nothing if the connection has ended."""
    head = connection.recv(SIZE.size, socket.MSG_WAITALL)
    if len(head) < SIZE.size:
        return b""
    return head + connection.recv(SIZE.unpack(head)[0], socket.MSG_WAITALL)


class DelayingProxy:
    """Stands before every node. It keeps the first EndTxn, and delivers it before the first that differs from it."""

    def __init__(self, servers: str) -> None:
        self.delayed = b""
        self.response = b""
        self.end_versions: set[int] = set()
        self._listeners = {
            int(server.rpartition(":")[2]): socket.create_server((HOST, 0)) for server in servers.split(",")
        }
        self._ports = {port: listener.getsockname()[1] for port, listener in self._listeners.items()}
        self.servers = ",".join(f"{HOST}:{port}" for port in self._ports.values())
        for port, listener in self._listeners.items():
            threading.Thread(target=self._accept, args=(listener, port), daemon=True).start()

    def close(self) -> None:
        for listener in self._listeners.values():
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, listener: socket.socket, port: int) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=self._relay_requests, args=(client, port), daemon=True).start()

    def _relay_requests(self, client: socket.socket, port: int) -> None:
        with client, socket.create_connection((HOST, port)) as node, suppress(OSError):
            threading.Thread(target=self._relay_responses, args=(node, client), daemon=True).start()
            while (frame := frame_from(client)) and self._lets_through(frame, port):
                node.sendall(frame)
            node.shutdown(socket.SHUT_RDWR)
            client.shutdown(socket.SHUT_RDWR)

    def _relay_responses(self, node: socket.socket, client: socket.socket) -> None:
        with suppress(OSError):
            while frame := frame_from(node):
                for port, own_port in self._ports.items():
                    frame = frame.replace(HOST.encode() + SIZE.pack(port), HOST.encode() + SIZE.pack(own_port))
                client.sendall(frame)

    def _lets_through(self, frame: bytes, port: int) -> bool:
        key, version = API.unpack_from(frame, SIZE.size)
        if key != END_TXN:
            return True
        self.end_versions.add(version)
        if not self.delayed:
            self.delayed = frame
            return False
        is_retry = frame[-2:] == self.delayed[-2:]  # the outcome, and no tagged fields
        if not is_retry and not self.response:
            with socket.create_connection((HOST, port)) as node:
                node.sendall(self.delayed)
                self.response = frame_from(node)
        return True


@pytest.mark.parametrize("client", each(["java", "franz-go"]))
def test_delayed_commit_does_not_commit_the_next_transaction(cluster: ProcessCluster, topic: str, client: str) -> None:
    proxy = DelayingProxy(cluster.kafka)
    try:
        told = run(client, "transact", proxy.servers, topic, f"group-{topic}", "3")
    finally:
        proxy.close()
    assert 5 in proxy.end_versions
    assert END_ERROR.unpack_from(proxy.response) == (Code.PRODUCER_FENCED,)
    committed = [f"{number}-{partition}" for number in (0, 2) for partition in range(PARTITIONS)]
    assert sorted(told["read"]) == [*committed, "heir"]
