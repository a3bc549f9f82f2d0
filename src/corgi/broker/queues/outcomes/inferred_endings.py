"""The states of jobs that have ended before feature level 9, inferred from the history of traces and the results topic.

Today's endings are in ``recorded_endings``.
"""

from collections.abc import Iterable, Mapping

from corgi.base.jobs.job_results import Ending
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.queues.outcomes.sources import SettledJob, Sources

_STATES_WITHOUT_RECORD = ("filtered", "no_result", "succeeded")  # these leave an earlier ending in the results topic


class Inference:
    """One pass over some jobs.

    Attributes:
        offsets: The offset of each job's message that has ended last.
    """

    def __init__(self, sources: Sources, jobs: Mapping[int, SettledJob]) -> None:
        self.offsets = {index: job.offset for index, job in jobs.items()}
        self._sources = sources
        self._jobs = jobs
        self._superseded: set[int] = set()  # a copy of each has ended since its stored ending
        retention_ms = sources.results.settings.retention_ms
        self._oldest_ms = 0 if retention_ms == UNLIMITED else sources.host.wall_ms() - retention_ms

    async def explain(self) -> dict[int, Ending]:
        """Return the endings of the jobs, except for those that a later copy continues."""
        if not self._jobs:
            return {}
        known = await self._last_endings()
        await self._confirm(known)
        await self._revise_old_endings(known)
        return {index: self._as_reported(ending) for index, ending in known.items()}

    async def _last_endings(self) -> dict[int, Ending]:
        """Return the ending in the history of each job's message that has ended last."""
        sources, jobs = self._sources, self._jobs
        places = {(at, job.token) for job in jobs.values() for at in (job.offset, *job.messages)}
        endings = await sources.readers.history.endings(
            sources.group, sources.log, sources.log.settings.results_group, places
        )
        known = {index: endings[job.offset, job.token] for index, job in jobs.items()}
        for index, job in jobs.items():
            for offset in job.messages:
                ending = endings[offset, job.token]
                if ending.is_certain and 0 <= known[index].position < ending.position:
                    self.offsets[index] = offset
                    known[index] = ending
        return known

    async def _confirm(self, known: dict[int, Ending]) -> None:
        """Where the history is not enough, replace its endings with those in the results topic."""
        jobs = self._jobs
        certain = {index: ending for index, ending in known.items() if ending.is_certain or jobs[index].was_open}
        copied = [index for index in certain if jobs[index].messages]
        self._superseded = {index for index in copied if certain[index].state in _STATES_WITHOUT_RECORD}
        for index, ending in known.items():
            if index not in certain or self._may_be_foreign(jobs[index], ending):
                known[index] = ending._replace(state="result_expired", text="")
        stored = await self._stored_endings([index for index, one in known.items() if _is_incomplete(one)])
        for index, ending in stored.items():
            if index in certain and not jobs[index].is_foreign and _is_late_error(ending, certain[index]):
                known[index] = certain[index]
            elif known[index].state in ("result_expired", ending.state) or not known[index].is_recorded:
                known[index] = ending

    def _may_be_foreign(self, job: SettledJob, ending: Ending) -> bool:
        """Return whether an ending may be that of another message, so that the results topic must confirm it."""
        if ending.is_identified or job.is_verified:
            return False
        is_always_stored = ending.state in ("cancelled", "purged")
        return is_always_stored or self._sources.may_be_reused(job)

    async def _revise_old_endings(self, known: dict[int, Ending]) -> None:
        """Account for copies that have outlasted the records of their offsets. Open jobs are removed from ``known``."""
        old = [index for index, ending in known.items() if _may_have_old_letter(ending, self._oldest_ms)]
        ended = await self._sources.search(old)
        for index in set(old).difference(ended):
            del known[index]
        known.update(await self._stored_endings(ended, self._oldest_ms))

    async def _stored_endings(self, indexes: Iterable[int], since_ms: int = 0) -> dict[int, Ending]:
        tokens = {index: self._jobs[index].token for index in indexes if index not in self._superseded}
        return await self._sources.stored_endings(tokens, since_ms)

    def _as_reported(self, ending: Ending) -> Ending:
        time_ms = ending.time_ms
        if ending.state == "succeeded" and time_ms >= self._oldest_ms and self._has_all_results_since(time_ms):
            ending = ending._replace(state="no_result")  # an exactly-once consumer has stored other messages with it
        if self._sources.values and (ending.state == "succeeded" or 0 <= time_ms < self._oldest_ms):
            return ending._replace(state="result_expired", text="")
        return ending

    def _has_all_results_since(self, time_ms: int) -> bool:
        results = self._sources.results
        first = results.find(results.start)
        return results.start == 0 or (first < results.count and results.entry(first).max_timestamp < time_ms)


def _is_incomplete(ending: Ending) -> bool:
    return not ending.is_recorded or ending.state == "result_expired" or (ending.state == "dead" and not ending.text)


def _is_late_error(stored: Ending, recorded: Ending) -> bool:
    """Return whether a handler that failed after an operator had ended its job has replaced the leader's record.

    Workers write such errors below feature level 8, and those of earlier releases at any level.
    """
    return stored.state == "dead" and recorded.state in ("cancelled", "purged")


def _may_have_old_letter(ending: Ending, oldest_ms: int) -> bool:
    return ending.state == "result_expired" or (ending.state == "dead" and 0 <= ending.time_ms < oldest_ms)
