"""DeleteRecords at a node whose replica lags."""

from types import SimpleNamespace

from corgi.broker.topics.deletions import Deletions
from corgi.broker.topics.offsets import END, START
from corgi.wire.messages import DeleteRecords


def test_reported_start_is_never_below_the_requested_one() -> None:
    """The leader reports the records as already deleted. Its next response is lost, so the node reads its own state."""
    answers = iter([{(16, 0, END): (0, 9, 0), (16, 0, START): (0, 4, 0)}, {(16, 0, START): (0, 0, 0)}])
    offsets = SimpleNamespace(find=lambda _client, _wanted, _patience_s, then: then(next(answers)))
    told = []
    client = SimpleNamespace(closed=False, reply=lambda _, reply: told.extend(reply.partitions))
    host = SimpleNamespace(clock=SimpleNamespace(now=lambda: 0.0))
    Deletions(host, None, offsets).received(client, 1, DeleteRecords(((16, 0, 4),), 1000))
    assert told == [(0, 4)]
