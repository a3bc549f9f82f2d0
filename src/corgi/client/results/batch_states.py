"""Finding out how the jobs of a batch have ended, without waiting for any."""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, cast

from corgi.base.jobs import job_results
from corgi.client.results.batch_format import STATES, SUCCEEDED, UNFINISHED, Members
from corgi.client.results.outages import Outages
from corgi.client.results.watch import ask_about
from corgi.client.transport.shell import Shell
from corgi.wire.outcome_messages import JOBS_MAX

REQUESTS_MAX = 4  # of one batch at a time, but at least one for each partition
YIELD_JOBS = 10_000
WAIT_S = 0.001  # a request that waits leaves out the jobs in doubt, instead of waiting for their workers


class _Member(NamedTuple):
    position: int
    offset: int


def count_failed(states: bytes) -> int:
    return len(states) - states.count(UNFINISHED) - states.count(SUCCEEDED)


class BatchStates:
    """The states of a batch's jobs, starting from those that were ``saved``.

    Attributes:
        states: One byte for each job, as in ``batch_format.STATES``.
        unfinished: By partition, the offsets at which the unfinished jobs are now.
        has_copies: Whether one of those is the copy of a dead letter.
    """

    def __init__(self, shell: Shell, outages: Outages, members: Members, saved: bytes) -> None:
        self.states = bytearray(saved)
        self.unfinished: dict[int, list[int]] = {}
        self.has_copies = False
        self._shell = shell
        self._outages = outages
        self._members = members

    async def update(self, *, thorough: bool, with_failed: bool) -> None:
        """Ask about the unfinished jobs. If none is left, or ``with_failed``, also about failed ones, which may rerun.

        Unless it is ``thorough``, this stops in each partition where most jobs are unfinished, as later ones will be.
        """
        saved = bytes(self.states)
        await self._ask_about(lambda state: state == UNFINISHED, thorough=thorough)
        if not self.unfinished and self.states.count(SUCCEEDED) < len(self.states):
            await self._ask_about(lambda state: state != SUCCEEDED, thorough=True)
        elif with_failed and count_failed(saved):
            await self._revise_failed(saved)

    async def _revise_failed(self, saved: bytes) -> None:
        """Record the new endings of failed jobs. One that is open or in doubt keeps its earlier ending."""
        revised = BatchStates(self._shell, self._outages, self._members, saved)
        await revised._ask_about(lambda state: state not in (UNFINISHED, SUCCEEDED), thorough=True)
        for position, state in enumerate(revised.states):
            if state != UNFINISHED:
                self.states[position] = state

    async def _ask_about(self, is_wanted: Callable[[int], bool], *, thorough: bool) -> None:
        wanted: dict[int, deque[_Member]] = {}
        for position, (partition, offset) in enumerate(self._members.places()):
            if position == len(self.states):
                self.states.append(UNFINISHED)
            if is_wanted(self.states[position]):
                wanted.setdefault(partition, deque()).append(_Member(position, offset))
            if position % YIELD_JOBS == YIELD_JOBS - 1:
                await asyncio.sleep(0)
        asking = [
            self._ask_in_order(partition, jobs, thorough=thorough)
            for partition, jobs in wanted.items()
            for _ in range(max(min(REQUESTS_MAX // len(wanted), len(jobs) // JOBS_MAX), 1))
        ]
        for error in filter(None, await asyncio.gather(*asking, return_exceptions=True)):
            raise error
        for partition, jobs in wanted.items():
            if jobs:
                self.unfinished.setdefault(partition, []).extend([job.offset for job in jobs])

    async def _ask_in_order(self, partition: int, jobs: deque[_Member], *, thorough: bool) -> None:
        while jobs:
            asked = [jobs.popleft() for _ in range(min(len(jobs), JOBS_MAX))]
            unfinished = await self._ask(partition, asked)
            if unfinished:
                self.unfinished.setdefault(partition, []).extend(unfinished)
            if len(unfinished) > len(asked) // 2 and not (thorough or self.has_copies):
                return

    async def _ask(self, partition: int, jobs: list[_Member]) -> list[int]:
        """Record the states of these jobs, and return the offsets of those that are unfinished."""
        queries = [self._members.query(*job) for job in jobs]
        request = partial(ask_about, self._shell, self._members.topic, partition, queries, WAIT_S, values=False)
        reply = await self._outages.send(self._members.topic, partition, request)
        unfinished = dict(enumerate([job.offset for job in jobs]))
        for report in reply.reports:
            position, offset = jobs[report.index]
            if report.state not in job_results.UNFINISHED:
                del unfinished[report.index]
                if report.state != "result_expired" or self.states[position] == UNFINISHED:
                    self.states[position] = STATES.index(cast("job_results.State", report.state))
            elif report.query is not None and report.query.offset != offset:
                unfinished[report.index] = report.query.offset
                self.has_copies = True
        for index in unfinished:
            self.states[jobs[index].position] = UNFINISHED
        return list(unfinished.values())
