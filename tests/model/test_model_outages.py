"""Fixed programs for the rules on failed writes, outages, retention, timeouts and resets, and on wrong listings."""

import asyncio

import pytest

import corgi
from model.jobs.administration import Reset, Retain, Trim
from model.jobs.consuming import CutOffWorker, Finish, Poll, StartWorker, TimeOut
from model.jobs.publishing import Publish, PublishMany
from model.jobs.run import JobRun
from model.states import Mismatch
from model.steps import LONG_S, SHORT_S, During, DuringOutage, Fault, Outage
from model.streams import steps as streams
from model.streams.run import StreamRun
from model.virtual_site import _break_connections

pytestmark = pytest.mark.long

BEFORE_THE_CALL_MS = -1_000


def has_line(run, text):
    return any(text in line for line in run.transcript)


class FailingPublish(Publish):
    """A publish with a false error. Its message is stored before that error, or after ``late_s``."""

    code: str = "unreachable"
    in_doubt: bool = False
    late_s: float = 0.0

    async def perform(self, run, state):
        async def store():
            await asyncio.sleep(self.late_s)
            await Publish(self.job).perform(run, state)

        storing = run.spawn(store())
        if not self.late_s:
            await storing
        raise corgi.CorgiError(self.code, in_doubt=self.in_doubt)


class LatePublish(Publish):
    """A publish that returns a second before it takes effect."""

    async def perform(self, run, state):
        asyncio.get_running_loop().call_later(1, lambda: run.spawn(Publish(self.job).perform(run, state)))
        return "stored"


@pytest.mark.parametrize(
    ("step", "rule"),
    [
        (FailingPublish(1), "a job appears that is unpublished"),
        (FailingPublish(1, code="timeout"), "a job appears that is unpublished"),
        (FailingPublish(1, late_s=2.0), "a job appears that is unpublished"),
        (FailingPublish(1, in_doubt=True), "a write in doubt raises unreachable"),
    ],
)
def test_refused_write_that_is_stored_fails(step, rule):
    with pytest.raises(Mismatch, match=rule):
        JobRun.check(During(step, Fault("disconnect")), Fault("disconnect"))


def test_write_in_doubt_may_be_stored_only_under_a_fault():
    step = FailingPublish(1, code="timeout", in_doubt=True)
    JobRun.check(During(step, Fault("disconnect")))
    with pytest.raises(Mismatch, match="in doubt without a fault"):
        JobRun.check(step)


def test_listing_that_is_wrong_for_a_second_fails():
    with pytest.raises(Mismatch, match="unlisted instead of ready"):
        JobRun.check(LatePublish(1))


@pytest.mark.parametrize("step", [Publish(1), Publish(1, delay_s=LONG_S), PublishMany(1, "ab")])
@pytest.mark.parametrize(("after_ms", "error"), [(BEFORE_THE_CALL_MS, "unreachable:"), (0, "timeout in doubt")])
def test_write_of_a_caller_without_a_network(step, after_ms, error):
    kind = "caller offline" if after_ms else "caller unheard"
    run = JobRun.check(Publish(9), DuringOutage(step, Outage(kind), after_ms), Publish(10))
    assert has_line(run, f"raises {error}")


def test_outage_cancels_only_coroutines_with_a_key():
    steps = Publish(1), Publish(2, key=None), StartWorker(3), Outage("long crash"), Finish(1), Finish(2)
    run = JobRun.check(*steps, features=["keyless"])
    assert has_line(run, "is interrupted in 1")
    assert not has_line(run, "is interrupted in 2")


def test_members_join_again_after_an_outage():
    run = StreamRun.check(streams.Publish(1), streams.StartWorker(2), Outage("long crash"), streams.Finish(1))
    assert has_line(run, "is interrupted in 1")


@pytest.mark.parametrize("silently", [False, True])
def test_worker_that_is_cut_off_gives_up_its_key_first(silently):
    run = JobRun.check(Publish(1), StartWorker(2), StartWorker(3), CutOffWorker(2, silently))
    assert has_line(run, "worker 3 starts 1, attempt 1")


@pytest.mark.parametrize("kind", ["run", "threads"])
def test_timeouts_use_up_the_attempts(kind):
    worker = StartWorker(2, kind, has_timeout=True)
    run = JobRun.check(Publish(1, plan="hang"), worker, TimeOut(1), TimeOut(1))
    assert next(iter(run.states)).groups[worker.group].letters == [1]


@pytest.mark.parametrize("kind", ["run", "threads", "receiver"])
def test_reset_takes_running_jobs_away(kind):
    steps = Publish(1), Poll(), Publish(2, key="b"), StartWorker(3, kind), Finish(2, "retry"), Reset(), Reset("latest")
    assert has_line(JobRun.check(*steps), "worker 3 starts 1, attempt 1")


@pytest.mark.parametrize("features", [[], ["expiry_letters"]])
def test_retention_stops_at_a_timed_lease(features):
    steps = Publish(1), Poll(), Publish(2, key="b"), StartWorker(3), Retain(4), Finish(2)
    run = JobRun.check(*steps, features=features)
    assert not any(job.deleted for state in run.states for job in state.log)


@pytest.mark.parametrize("deletion", [Retain(4), Trim()])
def test_deleted_job_occupies_its_key(deletion):
    steps = Publish(1, submit=True), StartWorker(2, "results"), deletion, Publish(5), Finish(1), Finish(5)
    JobRun.check(*steps, features=["results"])


@pytest.mark.parametrize(("verdict", "outage"), [("retry", "lost majority"), ("postpone", "long crash")])
def test_backoff_begins_after_the_outage_that_holds_up_its_verdict(verdict, outage):
    run = JobRun.check(StartWorker(1), Publish(2), DuringOutage(Finish(2, verdict, SHORT_S), Outage(outage)))
    assert sum("worker 1 starts 2" in line for line in run.transcript) == 2


class ReattachAndDisconnect(CutOffWorker):
    """A worker attaches again when its network has failed, and then its connections break."""

    async def perform(self, run, state):
        shell = run.consumers[self.worker].mq._shell
        workers = shell.core.queue_workers
        loop = asyncio.get_running_loop()
        for attachment in workers.attachments():
            loop.call_later(0.1, workers.renew, attachment)
        loop.call_later(0.2, _break_connections, shell)
        await super().perform(run, state)


def test_lost_connection_shortens_the_lease_of_a_reattaching_worker():
    run = JobRun.check(StartWorker(1), Publish(2), StartWorker(3), ReattachAndDisconnect(1, silently=True))
    assert has_line(run, "worker 3 starts 2, attempt 1")
