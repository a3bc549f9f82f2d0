"""The flow control part of a Paxos host, for tests that have no node."""

from corgi.core.paxos.window import Window


class IdleLinks:
    """Links on which nothing is on the way, unless a test adds the peer to ``busy``."""

    small_bytes = 1000
    busy = frozenset()
    windows = None
    openings = 0

    def is_answered(self, peer, sent_at):
        return peer not in self.busy

    has_arrived = is_answered

    def window(self, node):
        self.windows = self.windows or {}
        return self.windows.setdefault(node, Window(10_000, 1_000, 0.5))

    def window_opened(self):
        self.openings += 1

    def is_lagging(self):
        return False
