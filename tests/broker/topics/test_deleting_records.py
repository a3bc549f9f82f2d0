"""DeleteRecords at a node whose replica lags."""

from types import SimpleNamespace

from corgi.broker.service.driver import CoroutineDriver
from corgi.broker.service.scopes import Scopes
from corgi.broker.topics.deletions import Deletions
from corgi.broker.topics.offsets import END, START, Answer
from corgi.wire.messages import DeleteRecords


def test_reported_start_is_never_below_the_requested_one() -> None:
    """The leader reports the records as already deleted. Its next response is lost, so the node reads its own state."""
    answers = iter([{(16, 0, END): Answer(0, 9), (16, 0, START): Answer(0, 4)}, {(16, 0, START): Answer(0, 0)}])

    async def find(*_):
        return next(answers)

    host = SimpleNamespace(clock=SimpleNamespace(now=lambda: 0.0))
    deletions = Deletions(host, None, SimpleNamespace(find=find))
    reply = CoroutineDriver(None, Scopes(host)).start(deletions.received(None, DeleteRecords(((16, 0, 4),), 1000)))
    assert reply.result().partitions == ((0, 4),)
