"""The term by which the simulator dates an attempt: that of the leader to which its worker is attached."""

from random import Random
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import make_ballot
from corgi.lab.sim.checks.queues import DEATHS, DIED, QueueHistory, Term, queue_attempts
from corgi.lab.sim.clients import queue_workers
from corgi.lab.sim.clients.queue_workers import AttachedTerms, QueueWorker, draw
from corgi.wire.queue_messages import Work, WorkReply

OLD = Term(node=1, ballot=make_ballot(1, 1))
NEW = Term(node=2, ballot=make_ballot(2, 2))


def attachment(topic=7, partition=0):
    return Work(number=1, topic=topic, partition=partition, group="w0", worker="one", room=1)


def accepted(term):
    return WorkReply(error=0, term=term.ballot)


async def attempts_of_processes(terms):
    """Return the history of a message that several processes start as attempt 1, while the newest term is NEW."""
    topic = MagicMock(history=QueueHistory(attempts=3))
    topic.term.return_value = NEW
    topic.rebuilds.return_value = 0
    topic.context.producing = False
    topic.context.world.stream = lambda _: SimpleNamespace(random=lambda: 0.99, expovariate=lambda _: 1)
    message = SimpleNamespace(partition=0, offset=16, key=b"k", value=b"job", attempt=1)
    worker = QueueWorker(topic, draw(Random(1), 0), 1, reads=False)
    for second, term in enumerate(terms):
        topic.context.world.now = second
        worker.machine = None
        worker.begin()
        worker.machine.saw(attachment(), accepted(term))
        await worker._handle(message)
    topic.history.handled[:-1] = [one._replace(outcome=DIED) for one in topic.history.handled[:-1]]
    return topic.history


@pytest.mark.parametrize(("terms", "violations"), [((OLD, *[NEW] * DEATHS), 0), ((NEW,) * (DEATHS + 1), 1)])
async def test_death_is_excused_only_before_attaching_to_the_new_leader(monkeypatch, terms, violations):
    """Regression, seed 770180: a worker died with a job of the previous leader, and the check blamed the new one."""
    monkeypatch.setattr(queue_workers, "Machine", lambda *_: MagicMock())
    history = await attempts_of_processes(terms)
    assert tuple(one.term for one in history.handled) == terms
    assert len(list(queue_attempts(history))) == violations


def test_late_and_refused_replies_keep_the_term():
    terms = AttachedTerms()
    terms.note(attachment(), accepted(NEW))
    terms.note(attachment(), accepted(OLD))
    terms.note(attachment(topic=8), WorkReply(error=CorgiError("not-leader").kind.number))
    terms.note(attachment(partition=1), accepted(OLD))
    assert (terms.of(0), terms.of(1)) == (NEW, OLD)


def test_recreated_topic_has_its_own_terms():
    terms = AttachedTerms()
    terms.note(attachment(topic=7), accepted(NEW))
    terms.note(attachment(topic=8), accepted(OLD))
    terms.note(attachment(topic=7), accepted(NEW))
    assert terms.of(0) == OLD
