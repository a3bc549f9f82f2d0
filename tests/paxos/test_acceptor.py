"""The acceptor in isolation: it answers only with state that is durable."""

from typing import Any

from corgi.base.cluster.command import encode_value
from corgi.base.ids import GroupId, NodeId, Slot, make_ballot
from corgi.base.ports import LogRecord
from corgi.core.paxos.acceptor import Acceptor
from corgi.core.paxos.messages import Accepted
from idle_links import IdleLinks

ME, LEADER = NodeId(1), NodeId(2)
BALLOT = make_ballot(1, LEADER)
VALUE = encode_value(1, [])


class Host(IdleLinks):
    """A stub host that records the acceptor's writes and messages."""

    def __init__(self) -> None:
        self.records: list[LogRecord] = []
        self.sent: list[tuple[NodeId, Any]] = []

    def persist(self, record: LogRecord) -> None:
        self.records.append(record)

    def send(self, peer: NodeId, message: Any, payload: bytes = b"") -> None:
        self.sent.append((peer, message))


def test_repeated_accept_is_answered_once_durable() -> None:
    host = Host()
    acceptor = Acceptor(GroupId(0), ME, host)  # type: ignore[arg-type]
    for _ in range(2):
        acceptor.accept(BALLOT, Slot(1), VALUE, Slot(0))
    (record,) = host.records
    told = (LEADER, Accepted(GroupId(0), BALLOT, Slot(1)))
    assert record.release == told, "the answer is sent after the sync"
    assert host.sent == []
    acceptor.durable(record)
    acceptor.accept(BALLOT, Slot(1), VALUE, Slot(0))
    assert host.sent == [told]
    assert len(host.records) == 1
