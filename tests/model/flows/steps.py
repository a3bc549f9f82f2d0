"""The steps of programs with flows. A ``flow`` is an index into those that are known, modulo their number."""

import asyncio

from msgspec.structs import replace

from model.flows.plans import FUNCTIONS, TIMEOUT_S, draw_failing_plan, draw_plan, named, waits_in
from model.flows.rules import Task
from model.steps import During, DuringOutage, Fault, Outage, Step

WEEK_S = 7 * 86_400
ANY = 1_000


class Submit(Step):
    weights = (4, 6)
    publishes = True

    plan: tuple
    function: str = FUNCTIONS[0]
    key: str | None = None
    delay: int | None = None

    @classmethod
    def draw(cls, chance, state, run):
        key = chance.choice((None, None, None, "a"))
        delay = chance.choice((None, None, None, 1, 14))
        return cls(draw_plan(chance), chance.choice(FUNCTIONS), key, delay)

    async def perform(self, run, state):
        await run.submit(self.function, Task(list(self.plan), run.repairs), key=self.key, delay=self.delay)


class SubmitFailing(Submit):
    weights = (0, 1, 3)

    @classmethod
    def draw(cls, chance, state, run):
        function = chance.choice(FUNCTIONS)
        return cls(draw_failing_plan(chance, function), function)


class Send(Step):
    """Send a value for one of the waits, which may have one already, or may not have begun."""

    weights = (1, 3, 5)
    publishes = True

    wait: int = 0

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.randrange(ANY))

    async def perform(self, run, state):
        flows = [flow for flow in run.flows.values() if not flow.has_returned]
        if waits := [(flow, name) for flow in flows for name, _ in waits_in(named(flow.task.plan))]:
            await run.send(*waits[self.wait % len(waits)])


class SendLate(Step):
    """Let the timeouts pass while no worker runs, and then send values to the waits that have begun."""

    weights = (0, 1, 2)
    can_overlap = False
    publishes = True

    async def perform(self, run, state):
        await run.end_workers("stop")
        await asyncio.sleep(TIMEOUT_S + 1)
        for flow in [flow for flow in run.flows.values() if not flow.has_returned]:
            for name in sorted(flow.postponed_at.keys() - flow.sent_at.keys()):
                await run.send(flow, name)
        run.start_workers()


class Cancel(Step):
    """Cancel a flow, and mostly one whose child would not end otherwise."""

    weights = (0, 1, 2)

    flow: int = 0

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.randrange(ANY))

    async def perform(self, run, state):
        if flows := [flow for flow in run.flows.values() if not (flow.has_returned or flow.was_cancelled)]:
            callers = [flow for flow in flows if flow.has_waiting_child]
            flows = callers if callers and self.flow % 3 else flows
            await run.cancel(flows[self.flow % len(flows)])


class RetryLetters(Step):
    """Repair the broken steps of the flows so far, and retry the dead letters of one function."""

    weights = (0, 1, 2)
    publishes = True

    function: str = FUNCTIONS[0]

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(FUNCTIONS))

    async def perform(self, run, state):
        if any(flow.deaths for flow in run.flows.values()):
            run.repairs += 1
            await run.letters(self.function).retry()


class RetryChildrenFirst(Step):
    """Retry the letters of a dead flow's children, and then its own. Then cancel it, if ``cancels_after_ms`` is set."""

    weights = (0, 2, 3)
    publishes = True

    flow: int = 0
    cancels_after_ms: int | None = None

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.randrange(ANY), chance.choice((None, None, None, 0, 10, 300)))

    async def perform(self, run, state):
        callers = [flow for flow in run.flows.values() if flow.children and flow.deaths]
        if not (callers := [flow for flow in callers if not (flow.has_returned or flow.may_be_cancelled)]):
            return
        caller = callers[self.flow % len(callers)]
        run.repairs += 1
        for child in await run.dead_children(caller):
            if child.function != caller.function:  # or else one call would retry both
                await run.revive(child)
        await run.letters(caller.function).retry()
        if self.cancels_after_ms is not None:
            await asyncio.sleep(self.cancels_after_ms / 1000)
            await run.cancel(caller)


class DropLetters(RetryLetters):
    weights = (0, 0, 1)

    async def perform(self, run, state):
        if any(flow.deaths for flow in run.flows.values()):
            try:
                await run.letters(self.function).drop()
            finally:
                for flow in run.flows.values():
                    flow.may_be_dropped |= flow.deaths > 0 and flow.function == self.function


class Pause(Step):
    weights = (1, 2)
    can_overlap = False

    seconds: int = 1

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice((1, 1, 3, 15)))

    async def perform(self, run, state):
        await asyncio.sleep(self.seconds)


class StrikeWorker(Step):
    """Kill, stall or stop a worker. One that has ended is replaced."""

    weights = (0, 1, 2)

    how: str = "kill"
    worker: int = 0

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(("kill", "stall", "stop")), chance.randrange(2))

    async def perform(self, run, state):
        if run.workers:
            getattr(run.workers[self.worker % len(run.workers)], self.how)()


class WeekWithoutWorkers(Step):
    weights = (0, 0.5, 1)
    can_overlap = False

    how: str = "kill"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(("kill", "stop")))

    async def perform(self, run, state):
        await run.end_workers(self.how)
        with run.disturbed():
            for _ in range(3):  # results expire, and then the sweeper visits their flows
                await run.leap(WEEK_S / 3)
        run.start_workers()


class DuringFlow(During):
    """A fault that strikes while the flows act on a step."""

    weights = (0, 3, 6)

    @classmethod
    def draw(cls, chance, state, run):
        drawn = super().draw(chance, state, run)
        return drawn and replace(drawn, after_ms=chance.randrange(chance.choice((10, 40, 150))))


STEPS = (
    Submit,
    SubmitFailing,
    Send,
    SendLate,
    Cancel,
    RetryLetters,
    RetryChildrenFirst,
    DropLetters,
    Pause,
    StrikeWorker,
    WeekWithoutWorkers,
)
FAULTS = (Fault, DuringFlow, Outage, DuringOutage)
