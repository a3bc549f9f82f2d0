"""A prepared message whose topic is frozen while it is being stored."""

from transaction_fixture import Caller, TransactionFixture, code

from corgi.broker.transactions.prepared import Prepared
from corgi.wire import transaction_messages as t
from one_node import a_batch


def test_prepared_message_that_a_freeze_overtakes_is_rolled_back(monkeypatch):
    fixture = TransactionFixture()
    verdicts = iter([False, True])  # before its write, and after it
    monkeypatch.setattr(Prepared, "_is_handed_over", lambda *_: next(verdicts))
    caller = Caller(fixture.cluster, 1)
    batch = a_batch(b"order")
    assert code(caller.call(t.Prepare("one", "shop", fixture.topic, 0, len(batch)), batch)) == "topic-frozen"
    assert caller.call(t.ListTransactions()).transactions == ()
