"""Generated programs, and what plain asyncio makes of them. A flow must do the same, however often it is replayed.

Each operation has its own duration, counted from when any attempt has first come there. A program is used only if no
two of those end within ``GAP_S``, so the time that replays take decides nothing.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import pairwise

import corgi

GAP_S = 1.5
DEPTH = 3
LEAVES = {"step": 5, "flaky": 3, "sleep": 2, "wait": 2, "call": 1, "failing_call": 1, "outside": 2}
NESTS = {"gather": 2, "group": 1, "race": 2, "recipe": 2, "timeout": 1, "catch": 4}
FAILURES = (ConnectionError, corgi.JobFailed, corgi.WaitTimeoutError)


def draw_program(chance):
    return [("catch", 0, _draw_plan(chance, DEPTH), _draw_plan(chance, 1)) for _ in range(chance.randint(1, 2))]


def _draw_plan(chance, depth):
    return [_draw_operation(chance, depth) for _ in range(chance.randint(1, 2))]


def _draw_operation(chance, depth):
    weights = LEAVES | {kind: 2 * weight for kind, weight in NESTS.items() if depth > 1}
    [kind] = chance.choices(list(weights), list(weights.values()))
    plans = [_draw_plan(chance, depth - 1) for _ in range(2 if kind in NESTS else 0)]
    return kind, round(chance.uniform(2, 60), 1), *plans


class Story:
    """What has happened to one program. ``paths`` has the outcomes that its attempts have seen of each operation."""

    def __init__(self, program):
        self.program = program
        self.effects = []
        self.paths = {}
        self.ends = {}
        self._runs = Counter()

    def __str__(self):
        return f"{self.program}\n{self.effects}\n{self.paths}"

    def has_ties(self):
        return any(later - earlier < GAP_S for earlier, later in pairwise(sorted(self.ends.values())))

    async def run(self, job, child, send):
        self._job, self._child, self._send = job, child, send
        return await self._plan("", self.program)

    async def _plan(self, prefix, plan):
        values = []
        for number, (kind, seconds, *plans) in enumerate(plan):
            name = f"{prefix}{number}"
            try:
                values.append(await getattr(self, f"_{kind}")(name, seconds, *plans))
            except FAILURES:
                self.paths.setdefault(name, set()).add("failure")
                raise
            self.paths.setdefault(name, set()).add(repr(values[-1]))
        return values

    def _left_s(self, name, seconds):
        now = asyncio.get_running_loop().time()
        return self.ends.setdefault(name, now + seconds) - now

    async def _step(self, name, seconds, failures=0):
        async def work() -> str:
            await asyncio.sleep(self._left_s(name, seconds))
            self._runs[name] += 1
            self.effects.append(name)
            if self._runs[name] <= failures:
                raise ConnectionError(name)
            return name

        return await self._job.step(name, work)

    async def _flaky(self, name, seconds):
        return await self._step(name, seconds, failures=1)

    async def _sleep(self, name, seconds):
        await self._job.sleep(name, max(self._left_s(name, seconds), 0))

    async def _wait(self, name, seconds):
        """A value comes for the shorter ones, and the others time out."""
        is_first, is_answered = name not in self.ends, seconds < 40
        self._left_s(name, seconds)
        if is_first and is_answered:
            self._send(name, seconds)
        return await self._job.wait_for(name, str, timeout=None if is_answered else seconds)

    async def _call(self, name, seconds, fails=False):
        self._left_s(name, seconds)
        return await self._job.call(name, self._child, (seconds, fails))

    async def _failing_call(self, name, seconds):
        return await self._call(name, seconds, fails=True)

    async def _outside(self, name, seconds):
        """A replay takes some time here too, and all of it if the work was cancelled."""
        left_s = self._left_s(name, seconds)
        await asyncio.sleep(left_s if left_s > 0 else seconds / 2000 if name in self.paths else seconds)

    async def _catch(self, name, _, plan, remedy):
        with suppress(*FAILURES):
            return await self._plan(f"{name}.a", plan)
        with suppress(*FAILURES):
            return "remedied", await self._plan(f"{name}.b", remedy)

    async def _timeout(self, name, seconds, plan, _):
        left_s = self._left_s(name, seconds)
        has_fired = "'late'" in self.paths.get(name, ())
        with suppress(TimeoutError):
            async with asyncio.timeout(left_s if left_s > 0 else GAP_S / 10 if has_fired else seconds):
                return await self._plan(f"{name}.a", [one for one in plan if one[0] in LEAVES and one[0] != "outside"])
        return "late"

    def _branches(self, name, plans):
        return {key: self._plan(f"{name}.{key}", plan) for key, plan in zip("ab", plans, strict=True)}

    async def _gather(self, name, _, *plans):
        values = await asyncio.gather(*self._branches(name, plans).values(), return_exceptions=True)
        return ["failure" if isinstance(value, FAILURES) else value for value in values]

    async def _group(self, name, _, *plans):
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(branch) for branch in self._branches(name, plans).values()]
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None
        return [task.result() for task in tasks]

    async def _race(self, name, _, *plans):
        return await self._job.race(name, **self._branches(name, plans))

    async def _recipe(self, name, _, *plans):
        """The race of a program that has no ``job.race``."""
        return await race_by_hand(self._job, name, self._branches(name, plans))


async def race_by_hand(job, name, branches):
    async def first_done() -> str:
        return next(key for key, task in tasks.items() if task.done())

    tasks = {key: asyncio.create_task(branch) for key, branch in branches.items()}
    try:
        await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
        winner = await job.step(name, first_done)
        return winner, await tasks[winner]
    finally:
        for task in tasks.values():
            task.cancel()


async def child_work(work: tuple[float, bool]) -> str:
    seconds, fails = work
    await asyncio.sleep(seconds)
    if fails:
        raise corgi.FinalError("the child fails")
    return "child"


class PlainJob:
    """The meaning of each operation without a journal."""

    def __init__(self):
        self._values = {}

    def send(self, name, seconds):
        self._values[name] = seconds

    async def step(self, name, work):
        return await work()

    async def sleep(self, name, seconds):
        await asyncio.sleep(seconds)

    async def wait_for(self, name, type_, timeout):
        await asyncio.sleep(timeout or self._values[name])
        if timeout:
            raise corgi.WaitTimeoutError(name)
        return name

    async def call(self, name, child, work):
        try:
            return await child_work(work)
        except corgi.FinalError:
            raise corgi.JobFailed(name, "dead") from None

    async def race(self, name, **branches):
        return await race_by_hand(self, name, branches)
