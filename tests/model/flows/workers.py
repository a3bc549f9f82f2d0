"""The workers of a program. Each is a process of its own, whose functions run plans and report to the rules."""

import asyncio
from contextlib import suppress

import corgi
from corgi.base.jobs.job_results import FIRST_OFFSET, offset_in
from corgi.client.flows.replay.journal_updates import token_of_flow
from model.flows.plans import FUNCTIONS, branches_of, named
from model.flows.rules import CAUGHT, TIMED_OUT, Task
from model.states import Mismatch

APP = "flows"
STALL_S = 25.0  # longer than a session, and than an ended flow is kept
PASSING_ERRORS = ("disk-full", "overloaded", "topic-full")


class Worker:
    def __init__(self, run):
        self._run = run
        self._loop = None
        self._mq = None
        self._stop = asyncio.Event()
        self._is_killed = False
        self.app = corgi.App(APP, concurrency=2 if "few_slots" in run.program.features else 64)

        async def follow_plan(task: Task, job: corgi.Context) -> list:
            return await _Attempt(run, self, task, job).run()

        for name in FUNCTIONS:
            self.app.job(name, attempts=100, backoff="200ms", backoff_max="1s")(follow_plan)

    async def work(self):
        """Run until the worker is stopped or killed."""
        await self._run.site.cluster.spawn(self._main())

    async def _main(self):
        self._loop = asyncio.get_running_loop()
        while self._mq is None:
            with suppress(corgi.CorgiError):  # during an outage
                self._mq = await self._run.site.connect()
            await asyncio.sleep(0.1)
        running = asyncio.create_task(self.app.run(self._mq, stop=self._stop))
        stopping = asyncio.create_task(self._stop.wait())
        await asyncio.wait((running, stopping), return_when=asyncio.FIRST_COMPLETED)
        if self._is_killed:
            self._run.site.kill(self._mq)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            return
        await running
        await self._mq.close()

    def stop(self):
        if self._loop is None:
            self._stop.set()
        else:
            self._loop.call_soon_threadsafe(self._stop.set)

    def kill(self):
        self._run.disturbances += 1
        self._is_killed = True
        self.stop()

    def stall(self):
        self._run.disturbances += 1
        if self._loop is not None:
            self._loop.stand_still(STALL_S)


class _Attempt:
    def __init__(self, run, worker, task, job):
        self._run = run
        self._worker = worker
        self._task = task
        self._job = job
        self._token = token_of_flow(job.message).decode()
        self._now = run.site.now
        self._began = self._now()

    async def run(self):
        message = self._job.message
        try:
            self._flow = self._run.flow_of(self._token, self._job.id, self._task)
            self._say(f"begins attempt {self._job.attempt} at offset {message.offset}")
            first_offset = offset_in(message.header(FIRST_OFFSET), message.offset)
            self._flow.begin_attempt(first_offset, self._job.attempt, self._run.disturbances)
            value = await self._sequence(named(self._task.plan))
            self._flow.check_value(value)
        except Exception as error:
            self._failed(error)
            raise
        self._say("returns")
        self._flow.has_returned = True
        return value

    def _failed(self, error):
        self._say(f"raises {error!r}")
        if isinstance(error, corgi.FinalError | corgi.JobFailed | corgi.WaitTimeoutError):
            self._flow.died_at.append(self._now())
        elif isinstance(error, ConnectionRefusedError) or self._is_explained(error):
            self._flow.errors += 1
        else:
            self._run.fail(error)

    def _is_explained(self, error):
        is_passing = isinstance(error, corgi.CorgiError) and error.code in PASSING_ERRORS
        return is_passing and (self._run.disturbances or self._flow.may_be_cancelled)

    def _say(self, text):
        self._run.say(f"{self._job.id} ({self._task.parent[:6]} {self._task.place}) {text}")

    async def _sequence(self, operations):
        values = []
        for name, operation in operations:
            is_first = name not in self._flow.reached_at
            self._flow.reached_at.setdefault(name, self._now())
            kind, *arguments = operation
            if kind in ("kill", "stall"):
                values.append(self._strike(kind, *arguments) if is_first else None)
            elif kind == "branches":
                values.append(await asyncio.gather(*map(self._sequence, branches_of(name, operation))))
            else:
                values.append(await getattr(self, f"_{kind}")(name, *arguments))
                self._flow.see(name, values[-1], self._now())
        return values

    def _strike(self, kind, after_ms):
        if "worker_faults" in self._run.program.features:
            self._say(f"has its worker {kind} in {after_ms} ms")
            asyncio.get_running_loop().call_later(after_ms / 1000, getattr(self._worker, kind))

    async def _step(self, name, seconds, failures, error=None):
        async def work() -> int:
            self._flow.begin_work(name, self._began)
            self._run.idempotency_keys.use(self._flow, name, self._job.idempotency_key(name))
            await asyncio.sleep(seconds)
            if error is not None:
                raise error
            if self._flow.failures[name] < failures:
                self._flow.failures[name] += 1
                raise ConnectionRefusedError(name)
            self._flow.executions[name].append(value := next(self._run.numbers))
            return value

        return await self._job.step(name, work)

    async def _broken(self, name):
        return await self._step(name, 0, 0, corgi.FinalError(name) if self._task.repairs == self._run.repairs else None)

    async def _caught(self, name):
        try:
            return await self._step(name, 0, 1)
        except ConnectionRefusedError:
            await self._step(f"{name}.remedy", 0, 0)
            return CAUGHT

    async def _outside(self, _, seconds):
        await asyncio.sleep(seconds)

    async def _race(self, name, *durations):
        async def branch(key, seconds):
            await self._job.sleep(f"{name}.{key}", seconds)
            await self._step(f"{name}.{key}.then", 0, 0)

        winner, _ = await self._job.race(name, **{key: branch(key, s) for key, s in zip("ab", durations, strict=True)})
        return winner

    async def _sleep(self, name, seconds):
        await self._job.sleep(name, seconds)
        self._flow.end_delay(name, seconds, self._now())

    async def _wait(self, name, seconds, catches):
        was_waiting = self._job.waiting
        try:
            value = await self._job.wait_for(name, int, timeout=seconds)
        except asyncio.CancelledError:
            if self._job.waiting and not was_waiting:
                self._flow.postponed_at.setdefault(name, self._now())
            raise
        except corgi.WaitTimeoutError:
            if seconds is None:
                raise Mismatch("a wait without a limit times out", self._job.id, name) from None
            self._flow.time_out(name, seconds, self._now())
            if not catches:
                raise
            return TIMED_OUT
        if seconds is not None:
            self._flow.receive(name, seconds, value)
        return value

    async def _call(self, name, function, catches, plan):
        try:
            return [await self._job.call(name, self._worker.app.functions[function], self._child(name, 0, plan))]
        except corgi.JobFailed as failure:
            self._flow.child_fails(f"{name}/0", failure.state)
            if not catches:
                raise
            self._flow.handle(f"{name}/0")
            return [failure.state]

    async def _call_all(self, name, function, catches, *plans):
        tasks = [self._child(name, position, plan) for position, plan in enumerate(plans)]
        results = await self._job.call_all(name, self._worker.app.functions[function], tasks, return_failures=catches)
        for position, result in enumerate(results):
            if isinstance(result, corgi.JobFailed):
                self._flow.child_fails(f"{name}/{position}", result.state)
                self._flow.handle(f"{name}/{position}")
        return [one.state if isinstance(one, corgi.JobFailed) else one for one in results]

    def _child(self, name, position, plan):
        return Task(plan, self._task.repairs, self._token, f"{name}/{position}")
