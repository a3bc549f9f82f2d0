"""What the console's pages count and list agrees with the model's jobs, after each step of random programs."""

import re
from collections import Counter
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from corgi._internal import count_succeeded
from corgi.gateway.console.monitor import Monitor
from corgi.gateway.console.pages import jobs, queues
from corgi.gateway.console.rendering import environment
from corgi.gateway.console.visit import Fields, Visit
from effort import cases
from model import shrinking
from model.jobs.comparison import listed_states
from model.jobs.consuming import Finish, StartWorker
from model.jobs.publishing import Publish
from model.jobs.records import MAIN, TOPIC
from model.jobs.run import JobRun
from model.jobs.steering import ReplayLetter
from model.known_failures import is_triggered
from model.states import Mismatch, expect

pytestmark = pytest.mark.long

TILE = re.compile(r'>(\w+)</a></span><span class="value">(\d+)<')
FRAME = dict.fromkeys(("here", "csrf", "notice", "logged_in", "version", "outage", "failure", "stale_ms", "person"), "")
FORCED = ("results", "StartWorker", "Finish", "RetryLetter", "ReplayLetter")


class PageRun(JobRun):
    """A run that also opens the pages whenever it looks thoroughly."""

    async def look(self, *, thorough: bool) -> Any:
        if not thorough:
            return await super().look(thorough=False)
        tiles = await self._tiles()
        finished = (await self._open(jobs.finished))[1]["found"]
        succeeded = await count_succeeded(self.mq.queues, TOPIC, MAIN)
        statuses = {number: (handle.id, (await handle.status()).state) for number, handle in self.handles.items()}
        compare = await super().look(thorough=True)

        def compare_all(state: Any) -> None:
            compare(state)
            compare_tiles(state, tiles)
            compare_finished(state, finished.items, statuses, succeeded if finished.next is None else None)

        return compare_all

    async def _open(self, view: Any) -> tuple[str, Any]:
        pool: Any = SimpleNamespace(lease=lambda _: nullcontext(self.mq))
        monitor = Monitor(pool, pool)
        visit = Visit("/queues", Fields(f"topic={TOPIC}&group={MAIN}".encode()), None, self.mq, monitor)
        try:
            template, values = await view(visit)
        finally:
            await monitor.close()
        frame = FRAME | {"path": visit.path, "visit": visit, "loading": False}
        return environment().get_template(f"{template}.html").render(frame | values), values

    async def _tiles(self) -> dict[str, int]:
        html, _ = await self._open(queues.queues)
        return {label.lower(): int(count) for label, count in TILE.findall(html)}


def compare_tiles(state: Any, tiles: dict[str, int]) -> None:
    if not tiles:
        raise Mismatch("the page has no counts yet")
    possible = [listed_states(state, job, view) for job, view in state.unsettled(MAIN)]
    for name in ("ready", "running", "retrying", "waiting"):
        least, most = possible.count([name]), sum(name in states for states in possible)
        if state.consumers(MAIN) and name != "waiting":  # a prefetched job counts as running
            least, most = (least, len(possible)) if name == "running" else (0, most)
        if name == "running":
            most += sum(view.settled for _, view in state.running(MAIN))
        if not least <= tiles[name] <= most:
            raise Mismatch(f"the page miscounts the {name} jobs", tiles, least, most)
    expect("delayed jobs on the page", tiles["delayed"], len(state.timers))
    expect("dead jobs on the page", tiles["dead"], len(state.groups[MAIN].letters))


def compare_finished(state: Any, rows: list[Any], statuses: dict[int, tuple[str, str]], succeeded: Any) -> None:
    settled = Counter(job.value for job, view in state.views(MAIN) if view.settled)
    if extra := Counter(int(row.message.value) for row in rows) - settled:
        raise Mismatch("an unfinished job is listed as finished", extra)
    for job_id, status in statuses.values():
        token = job_id.rpartition("~")[2]
        listed = [row.state for row in rows if row.id.endswith(f"~{token}")]
        if "dead" in listed and listed != [status]:
            raise Mismatch("a job that was dead is not listed once, with its last state", job_id, listed, status)
    if succeeded is not None and succeeded[1]:
        listed_count = sum(row.state == "succeeded" for row in rows)
        if succeeded[0] < listed_count or (succeeded[0] > listed_count and len(rows) == len(state.log)):
            raise Mismatch("the total of succeeded jobs differs from their list", succeeded, listed_count)


def test_pages_follow_jobs_through_every_state() -> None:
    PageRun.check(
        *[Publish(job, key=key, submit=True) for job, key in enumerate("abc", 1)],
        StartWorker(4, "results"),
        Finish(1, "postpone", wait_s=3600),
        Finish(2, "retry", wait_s=3600),
        Finish(3, "reject"),
        ReplayLetter(3, 5),
        Finish(3),
        features=["results"],
    )


@pytest.mark.parametrize("seed", range(4, 4 + cases(4)))
def test_pages_count_the_jobs_of_the_model(seed: int) -> None:
    run = PageRun.explore(seed, is_triggered, forced=FORCED, without=("Reset", "Reopen"))
    if run.failure:
        pytest.fail(shrinking.describe(run), pytrace=False)
    assert run.is_conclusive
