"""A peer handler that records the connections that it is given."""

from corgi.server.runtime.connection import FrameConnection
from corgi.wire.frame import Frame


class PeerWitness:
    def __init__(self) -> None:
        self.frames: list[Frame] = []

    def accept(self, connection: FrameConnection, frame: Frame) -> None:
        self.frames.append(frame)
        connection.abort()
