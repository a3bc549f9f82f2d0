"""The job model's rules for several consumer groups, and the faults that they must detect."""

import pytest

from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.queues import timer_purge
from model.jobs.administration import CreateGroup, RunTasks
from model.jobs.publishing import Publish
from model.jobs.records import OTHER
from model.jobs.run import JobRun
from model.jobs.steering import PurgeAll
from model.states import Mismatch
from model.steps import LONG_S

pytestmark = pytest.mark.long

CLEANUP = RunTasks(1, "reports"), RunTasks(2), RunTasks(3), RunTasks(4), RunTasks(5, "reports")
PURGE = CreateGroup(), CreateGroup(group=OTHER), Publish(1, "a", delay_s=LONG_S), PurgeAll(delayed=True)


@pytest.mark.parametrize("steps", [CLEANUP, PURGE], ids=["cleanup", "purge"])
def test_other_group_loses_nothing(steps):
    JobRun.check(*steps, features=["delays", "two_groups"])


def test_cleanup_for_one_group_is_detected(monkeypatch):
    monkeypatch.setattr(ParsedSettings, "awaits_all_workers", False)
    with pytest.raises(Mismatch, match="wrong result"):
        JobRun.check(*CLEANUP)


def test_purge_of_shared_timers_is_detected(monkeypatch):
    monkeypatch.setattr(timer_purge, "has_other_groups", lambda *_: False)
    with pytest.raises(Mismatch, match="wrong result"):
        JobRun.check(*PURGE, features=["delays", "two_groups"])
