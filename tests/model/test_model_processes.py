"""The job model on real processes, through the synchronous client, HTTP, SQS and share groups."""

import zlib

import pytest

from model import known_failures, shrinking
from model.jobs.administration import Configure, Pause, Resume
from model.jobs.consuming import Extend, Finish, Poll, Settle, StartWorker
from model.jobs.publishing import Publish
from model.jobs.run import JobRun
from model.jobs.steering import Cancel, RetryLetter, RunNow
from model.jobs.timing import FireSchedule, FireTimer, PutSchedule
from model.real.sites import SITES
from model.steps import LONG_S, MOVES, Fault

CAMPAIGN_PROGRAMS = 8  # for each test
TRAFFIC = {"published", "delivered", "settled"}
FIRST, SECOND = 1_000_001, 1_000_002  # beyond the numbers of random jobs
# Every random program begins by taking two jobs through its protocol, and their leases through restarts.
OPENING = (
    Publish(FIRST),
    Publish(SECOND),
    Poll(),
    Fault("kill"),
    Extend(FIRST),
    Settle(FIRST, verdict="retry"),
    Poll(),
    Fault("restart"),
    Settle(FIRST, verdict="reject"),
    Poll(),
    Settle(SECOND),
)

each_site = pytest.mark.parametrize("site", SITES)


@pytest.mark.long
def test_idle_thread_worker_continues_after_an_outage():
    run = JobRun.check(
        StartWorker(1, kind="results"),
        Fault("kill all"),
        Publish(2, submit=True),
        Publish(3, submit=True),
        Cancel(2),
        Finish(3, verdict="raise"),
        Finish(3),
        features=["results", "three_nodes"],
        make_site=SITES["sync"],
    )
    assert run.site.traffic == {"published": 2, "delivered": 3, "settled": 2}


@pytest.mark.long
@pytest.mark.parametrize("move", MOVES)
def test_move_to_another_cluster_leaves_no_trace(move):
    run = JobRun.check(
        Publish(1),
        Poll(),
        Settle(1, verdict="reject"),
        Publish(2, key="b", submit=True, named=True),
        Poll(),
        Settle(2, verdict="retry", wait_s=LONG_S),
        Publish(3, delay_s=LONG_S),
        PutSchedule(4),
        Pause("a"),
        Configure("key_concurrency", 2),
        Fault(move),
        Publish(5, key="b", submit=True, named=True),
        RunNow(2),
        StartWorker(6, kind="results"),
        Finish(2),
        RetryLetter(1),
        FireTimer(3),
        FireSchedule(7),
        Resume("a"),
        features=["results"],
        make_site=SITES["sync"],
    )
    assert set(+run.site.traffic) == TRAFFIC


@pytest.mark.extended
@each_site
def test_fixed_seed(site):
    seed = 1 + list(SITES).index(site)
    explore(site, seed, length=30, forced=["Poll"], without=["three_nodes", "Fault", "During"])


@pytest.mark.campaign
@each_site
@pytest.mark.parametrize("without", [(), ("StartWorker",)], ids=["workers", "polls"])  # workers rule out the moves
@pytest.mark.parametrize("repetition", range(CAMPAIGN_PROGRAMS))
def test_long_program(site, without, repetition):
    explore(site, zlib.crc32(f"{site}/{without}/{repetition}".encode()), forced=["Poll"], without=without)


def explore(site, seed, **choices):
    """A failure is not shrunk, because each replay of it would wait for the whole patience."""
    run = JobRun.explore(seed, known_failures.is_triggered, opening=OPENING, make_site=SITES[site], **choices)
    assert not run.failure, shrinking.describe(run)
    assert run.is_conclusive
    assert tuple(run.taken[: len(OPENING)]) == OPENING
    assert set(+run.site.traffic) == TRAFFIC
