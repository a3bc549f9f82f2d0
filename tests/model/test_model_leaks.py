"""The check "no leak" notices what stays behind, and the known leaks still occur."""

from collections import deque
from math import inf

import pytest

from corgi.broker.consumers.owners import Owners
from corgi.broker.queues import sessions
from corgi.broker.service.changes import GroupChanges
from corgi.broker.transactions.decisions import Decisions
from corgi.client.core.routing import Routing
from corgi.core.state.queues.settled_sets import SettledSets
from model import leaks
from model.census import Census
from model.jobs.consuming import StartWorker
from model.jobs.publishing import Publish, PublishAtomically, Request
from model.jobs.run import JobRun
from model.states import Mismatch
from model.steps import During, Fault
from model.streams import steps as streams
from model.streams.run import StreamRun

PROGRAM = (Publish(1), PublishAtomically(2), StartWorker(3))


def test_census_counts_nested_entries_but_no_bounded_ones():
    routing = Routing()
    routing.topics = {"orders": [1, 2], "mail": deque([1], maxlen=5)}
    routing.answered_s = {1: 0.1}  # by node
    census = Census([routing], names=["mail"])
    assert census.entries == {"Routing.topics": 4}
    assert census.mentions == {"Routing.topics": 1}


def test_census_counts_the_groups_that_a_scan_still_visits():
    changes = GroupChanges(["a", "b"])
    watch = changes.watch()
    for _ in range(3):
        changes.recent |= {0, 1}
        watch.select(bool)
    assert Census([watch]).entries["GroupWatch._selected"] == 2


@pytest.mark.long
def test_remains_of_a_consumer_group_are_found(monkeypatch):
    monkeypatch.setattr(Owners, "prune", lambda *_: iter(()))
    with pytest.raises(Mismatch, match=r"a deleted consumer group stays in Owners\._by_group"):
        JobRun.check(*PROGRAM)


@pytest.mark.long
def test_remains_of_a_topic_are_found(monkeypatch):
    def keep_partitions(sets, partitions):
        sets.by_partition |= {partition: {} for partition in partitions}

    monkeypatch.setattr(SettledSets, "close", keep_partitions)
    with pytest.raises(Mismatch, match=r"a leak in SettledSets\.by_partition"):
        JobRun.check(*PROGRAM)


@pytest.mark.long
def test_scan_that_keeps_visiting_an_idle_group_is_found(monkeypatch):
    monkeypatch.setattr(Decisions, "_has_records", lambda *_: True)
    with pytest.raises(Mismatch, match=r"a leak in GroupWatch\._selected"):
        JobRun.check(*PROGRAM)


@pytest.mark.long
def test_only_the_known_leaks_occur(monkeypatch):
    JobRun.check(*PROGRAM)
    for table in list(leaks.KNOWN_LEAKS):
        with monkeypatch.context() as patch:
            patch.delitem(leaks.KNOWN_LEAKS, table)
            with pytest.raises(Mismatch, match=table):
                JobRun.check(*PROGRAM)


@pytest.mark.long
def test_withdrawn_request_leaves_no_callback():
    JobRun.check(StartWorker(1), Request(2), features=["results"])


@pytest.mark.long
def test_pending_reconfirmations_end_with_the_last_partition(monkeypatch):
    monkeypatch.setattr(sessions, "RECONFIRM_S", inf)
    JobRun.check(Publish(1), StartWorker(2), Fault("disconnect"), features=["cleanup"])


@pytest.mark.long
def test_sequence_break_ends_with_its_topic():
    StreamRun.check(During(streams.Publish(8), Fault("full disk", node=2)), seed=699803770, features=["three_nodes"])


@pytest.mark.long
@pytest.mark.parametrize("features", [[], ["three_nodes", "objects"]])
def test_every_scan_has_seen_the_last_changes(monkeypatch, features):
    census, unseen = leaks.LeakCheck._census, []

    def count_unseen(check, **options):
        nodes = check._cluster.nodes
        unseen.append(sum(len(one) for node in nodes.up() for one in nodes.process_of(node).node.changes._unseen))
        return census(check, **options)

    monkeypatch.setattr(leaks.LeakCheck, "_census", count_unseen)
    JobRun.check(*PROGRAM, features=features)
    assert unseen[-1] == 0
