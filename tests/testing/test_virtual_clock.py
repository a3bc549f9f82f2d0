"""The clock of the fixture ``corgi_embedded``."""

import asyncio
import time
from datetime import timedelta

import pytest

import corgi
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.testing import app_runs
from corgi.testing.plugin import RunningBroker

pytestmark = pytest.mark.long
HOUR_S = 3600


class Diary:
    """What has happened, each with the whole hours that the clock has moved until then."""

    def __init__(self, broker: RunningBroker) -> None:
        self.entries: list[tuple[str, int]] = []
        self._now = broker.now
        self._start = broker.now()

    async def note(self, text: str) -> None:
        self.entries.append((text, round((self._now() - self._start) / timedelta(hours=1))))


@pytest.fixture
def diary(corgi_embedded: RunningBroker) -> Diary:
    return Diary(corgi_embedded)


@pytest.fixture
def app() -> corgi.App:
    return corgi.App("travel")


def approval_of(app: corgi.App, diary: Diary):
    @app.job()
    async def approval(job: corgi.Context) -> bool:
        async def remind() -> None:
            await job.sleep("patience", "1d")
            await job.step("reminder", diary.note, "reminder")

        reminder = asyncio.create_task(remind())
        try:
            return await job.wait_for("approval", bool, timeout="3d")
        except corgi.WaitTimeoutError:
            await job.step("refusal", diary.note, "refusal")
            return False
        finally:
            reminder.cancel()

    return approval


async def test_reminder_comes_before_a_later_timeout(corgi_embedded, app, diary):
    job = await approval_of(app, diary).submit()
    await corgi_embedded.run_until_idle(app)
    assert diary.entries == [("reminder", 24)]
    await corgi_embedded.run_until_idle(app, skip_timeouts=True)
    assert (await job.result(), diary.entries[1:]) == (False, [("refusal", 72)])


async def test_advance_stops_between_timers(corgi_embedded, app, diary):
    job = await approval_of(app, diary).submit()
    await corgi_embedded.advance(app, "23h")
    assert not diary.entries
    await corgi_embedded.advance(app, "1h")
    assert diary.entries == [("reminder", 24)]
    assert await job.send("approval", True)
    await corgi_embedded.advance(app, 0)
    assert await job.result()


async def test_work_beats_a_sleep(corgi_embedded, app):
    @app.job()
    async def quote() -> None: ...

    @app.job()
    async def limited(job: corgi.Context) -> list[str]:
        async def unseen() -> None:
            await asyncio.sleep(0.1)
            await job.step("after", asyncio.sleep, 0)

        rivals = {"step": lambda: job.step("step", asyncio.sleep, 0.05), "child": lambda: job.call("child", quote)}
        winners = []
        for name, rival in {**rivals, "unseen": unseen}.items():
            tasks = [asyncio.ensure_future(rival()), asyncio.ensure_future(job.sleep(f"limit-{name}", "1d"))]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            winners += [name] * tasks[1].cancel()
        return winners

    job = await limited.submit()
    await corgi_embedded.run_until_idle(app)
    assert await job.result() == ["step", "child", "unseen"]
    assert corgi_embedded.now().timestamp() - time.time() < HOUR_S


async def test_delays_retries_and_backoffs_fire_in_order(corgi_embedded, app, diary):
    async def fail(text: str) -> None:
        await diary.note(text)
        raise ConnectionError

    @app.job()
    async def delayed() -> None:
        await diary.note("delayed")

    @app.job(attempts=2, backoff="10h", backoff_max="10h")
    async def retried() -> None:
        await fail("job")

    @app.job(attempts=1)
    async def stepped(job: corgi.Context) -> None:
        await job.step("step", fail, "step", attempts=2, backoff="30h")

    await delayed.submit(delay="16h")
    await delayed.submit(delay="2h")
    await retried.submit()
    await stepped.submit()
    await corgi_embedded.advance(app, "3d")
    assert [text for text, _ in diary.entries[2:]] == ["delayed", "job", "delayed", "step"]


async def test_only_advance_fires_schedules(corgi_embedded, app, diary):
    @app.job(schedule=f"{(corgi_embedded.now().minute + 50) % 60} * * * *")
    async def hourly(job: corgi.Context) -> None:
        await job.step("note", diary.note, "run")
        await job.sleep("rest", "5h")

    await corgi_embedded.advance(app, "3h")
    await corgi_embedded.run_until_idle(app)
    assert diary.entries == [("run", 1), ("run", 2), ("run", 3)]


async def test_staying_flow_sees_the_clock(corgi_embedded, app, diary):
    @app.job()
    async def staying(job: corgi.Context) -> None:
        await diary.note("attempt")
        try:
            async with asyncio.timeout(60 * HOUR_S):
                for day in range(3):
                    await job.sleep(f"day-{day}", "1d")
                    await job.step(f"note-{day}", diary.note, "day")
        except TimeoutError:
            await job.step("late", diary.note, "timeout")

    await staying.submit()
    await corgi_embedded.run_until_idle(app)
    assert diary.entries == [("attempt", 0), ("day", 24), ("day", 48), ("timeout", 60)]


async def test_jobs_wait_for_their_key_and_their_rate(corgi_embedded, app, diary):
    @app.job()
    async def keyed(name: str, job: corgi.Context) -> None:
        await job.sleep("rest", "10h")
        await job.step("note", diary.note, name)

    @app.job(rate="1/h")
    async def limited() -> None:
        await diary.note("limited")

    for _ in range(2):
        await keyed.submit("ada", key="ada")
        await limited.submit()
    await corgi_embedded.run_until_idle(app)
    assert [text for text, _ in diary.entries[:2]] == ["limited"] * 2
    assert diary.entries[2:] == [("ada", 10), ("ada", 20)]


async def test_key_rate_is_skipped_unless_the_key_is_paused(corgi_embedded, app, diary):
    @app.job(key_rate="1/h")
    async def limited(name: str) -> None:
        await diary.note(name)

    await corgi_embedded.run_until_idle(app)
    await (await app.client()).queues.pause(limited.topic, group="workers", key="bob")
    for name in ("ada", "ada", "bob"):
        await limited.submit(name, key=name)
    await corgi_embedded.run_until_idle(app)
    assert diary.entries == [("ada", 0), ("ada", 1)]


async def test_batch_ends_after_its_sleeping_jobs(corgi_embedded, app, diary):
    @app.job()
    async def nap(hours: int, job: corgi.Context) -> None:
        await job.sleep("nap", hours * HOUR_S)

    @app.job()
    async def report() -> None:
        await diary.note("report")

    await nap.submit_batch([2, 5], then=report.message())
    await corgi_embedded.advance(app, "1d")
    assert diary.entries == [("report", 5)]


def test_results_and_letters_outlast_five_years(corgi_embedded, app):
    @app.job(attempts=1)
    def invert(number: int) -> float:
        return 1 / number

    @app.job()
    def subscription(job: corgi.Context) -> int:
        for month in range(60):
            job.sync.sleep(f"month-{month}", "30d")
        return 60

    done, dead, flow = invert.sync.submit(2), invert.sync.submit(0), subscription.sync.submit()
    corgi_embedded.advance_sync(app, "1799d")
    assert flow.status().state != "succeeded"
    corgi_embedded.advance_sync(app, "1d")
    assert (done.result(), dead.status().state, flow.status().state) == (0.5, "dead", "succeeded")
    with corgi_embedded.connect_sync() as mq:
        assert mq.queues.stats(invert.topic, group="workers").dead == 1


async def test_sleep_until_a_date_years_ahead(corgi_embedded, app, diary):
    date = corgi_embedded.now() + timedelta(days=1500)

    @app.job()
    async def renewal(job: corgi.Context) -> None:
        await job.sleep_until("due", date)
        await job.step("note", diary.note, "due")

    await renewal.submit()
    await corgi_embedded.run_until_idle(app)
    assert diary.entries == [("due", 1500 * 24)]


async def test_late_timer_of_the_dispatcher_is_not_skipped(corgi_embedded, app, diary, monkeypatch):
    """A dispatcher's timer is later than the stored one if its thread is interrupted while it converts the time."""
    wait = ReadyQueues.wait
    monkeypatch.setattr(ReadyQueues, "wait", lambda self, queue, until_ms: wait(self, queue, until_ms + 5000))
    await approval_of(app, diary).submit()
    await corgi_embedded.advance(app, "2d")
    assert diary.entries == [("reminder", 24)]


async def test_expiry_counts_from_the_clock(corgi_embedded, app):
    @app.job()
    async def fresh() -> bool:
        return True

    await corgi_embedded.advance(app, "100d")
    job = await fresh.submit(expires="1h")
    await corgi_embedded.run_until_idle(app)
    assert await job.result()


async def test_endless_flow_is_an_error(corgi_embedded, app, monkeypatch):
    monkeypatch.setattr(app_runs, "IDLE_RUN_MS_MAX", 1000 * HOUR_S)

    @app.job()
    async def endless(job: corgi.Context) -> None:
        await job.sleep("long", "1d")

    await endless.submit()
    with pytest.raises(corgi.CorgiError, match="not idle"):
        await corgi_embedded.run_until_idle(app)
    with pytest.raises(corgi.CorgiError, match="at least 0"):
        await corgi_embedded.advance(app, -1)
