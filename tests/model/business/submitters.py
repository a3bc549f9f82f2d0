"""Submits that compete: a name has one job, and a burst becomes one job with its last value."""

import asyncio
from itertools import groupby
from typing import NamedTuple

import corgi
from corgi.client.flows.replay.journal_updates import token_of_flow
from model.business.story import CLOCK_S, Story

DEBOUNCE_S = 0.4
DEBOUNCE_MAX_S = 1.0


class Contest(Story):
    """Submits and running flows claim one name at once, in any partition."""

    async def play(self):
        run = self.run
        adds = [self.chance.random() < 0.5 for _ in range(self.chance.randint(2, 4))]
        ids = await asyncio.gather(*[self._compete(number, adds=one) for number, one in enumerate(adds)])
        while (self.name, "holder") not in self._seen:
            await run.after_events(1, self.name, limit_s=1)
        is_sent = await run.call(lambda: run.functions["claim"].named(self.name).send("hello", True, dedup_id="hello"))
        self.require(is_sent, "the holder of a name refuses a value")
        outcomes = {id_: await run.outcome("claim", id_) for id_ in ids}
        holders = [id_ for id_, outcome in outcomes.items() if outcome != "refused"]
        self.require([outcomes[id_] for id_ in holders] == ["greeted"], "a name does not have one job", outcomes)
        self.require(
            [await self._compete(len(adds), adds=False)] == holders, "a name is free before its result expires"
        )

    async def _compete(self, number, *, adds):
        await self.pause(0, 0.002, 0.02, 0.2)
        name = f"{self.name} {number}" if adds else self.name
        return await self.run.submit("claim", [self.name, adds], name=name, key=str(self.chance.random()))

    async def claim(self, worker, job, adds):
        token = token_of_flow(job.message)
        worker.report(f"{self.name} is claimed by {token}")
        try:
            if adds:
                await job.add_name(self.name)
        except corgi.CorgiError as error:
            self.require(error.code == "name-in-use", "adding a name fails", error)
            self.see(token, "refused")
            return "refused"
        worker.report(f"{self.name} is held by {token}")
        self.see(token, "holds")
        self.see((self.name, "holder"), token)
        await job.wait_for("hello", bool, timeout=None)
        return "greeted"


class Submit(NamedTuple):
    value: int
    began: float
    returned: float
    id: str


class Burst(Story):
    def __init__(self, run, name):
        super().__init__(run, name)
        self._started = {}  # the time, by value

    async def play(self):
        run, submits = self.run, []
        for value in range(self.chance.randint(2, 10)):
            await self.pause(0.01, 0.4, 0.4, 0.8)
            began = run.now()
            options = {"key": self.name, "debounce": DEBOUNCE_S, "debounce_max": DEBOUNCE_MAX_S}
            id_ = await run.submit("digest", [self.name, value], **options)
            submits.append(Submit(value, began, run.now(), id_))
            run.say(f"{self.name} has submitted {submits[-1]}")
        results = {one: await run.outcome("digest", one.id) for one in submits}
        for result, group in groupby(submits, results.get):
            burst = list(group)
            self.require(result == burst[-1].value, "a debounced job lacks its last value", results)
            due = min(burst[-1].began + DEBOUNCE_S, burst[0].began + DEBOUNCE_MAX_S)
            if run.doubts:  # a repeated submit may have begun the burst earlier
                continue
            self.require(self._started[result] > due - CLOCK_S, "a debounced job starts early", burst)
            following = submits[result + 1 : result + 2]
            self.require(all(one.returned > due - CLOCK_S for one in following), "a burst has two jobs", burst)
            if run.is_virtual and not run.faults:
                is_late = burst[-1].began > burst[0].returned + DEBOUNCE_MAX_S + CLOCK_S
                self.require(not is_late, "a burst outlasts its longest delay", burst)
        self.require(run.doubts or set(self._started) == set(results.values()), "a replaced value runs", self._started)

    async def digest(self, worker, _, value):
        worker.report(f"{self.name} runs with {value}")
        self._started.setdefault(value, self.run.now())
        return value
