"""The focus on the outcomes of submitted jobs.

Callers submit plain, delayed, expiring and duplicate jobs, requests and batches. Another process resumes each job by
its ID, sooner or later. Workers are killed at random, and an operator cancels jobs and purges the topic. At the end,
the operator asks for the outcome of every stored job once more, and reads its trace.

All callers of a job get one outcome (``outcome-differs``), which agrees with its trace, its stored result and a
confirmed cancellation (``outcome-wrong``). A stored batch has one callback (``callback-count``), after its jobs have
ended (``callback-early``), which names those that failed (``callback-wrong``).
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable
from functools import partial
from itertools import count
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.topics.part_names import batches_name, results_name
from corgi.client.consume.delivered import Delivered
from corgi.client.corgi import Corgi
from corgi.client.job_ids import JobAddress, parse_id
from corgi.client.messages import Message
from corgi.client.results import batch_format
from corgi.client.results.job import JobFailed
from corgi.client.tasks import start_task
from corgi.lab.sim.checks.job_outcomes import Evidence, Outcome, OutcomeLedger
from corgi.lab.sim.clients.machines import Machine, SimulatedError
from corgi.lab.sim.clients.own_standby import client_of
from corgi.lab.sim.clients.retrying import attempt, is_transient, until_done
from corgi.lab.sim.focus.scenario import Scenario
from corgi.wire.outcome_messages import JobQuery

JOBS, CALLBACKS = "jobs", "callbacks"
GROUP = "workers"
PARTITIONS = 2
KEYS = 6
ROUNDS_MIN, ROUNDS_MAX = 5, 15  # of each caller
BATCH_JOBS_MAX = 5
SESSION = "1500ms"
_BATCH_ABORTED = ("transaction-aborted", "transaction-ended", "transaction-fenced")


class Results(Scenario):
    """Checks that each job has one outcome, which agrees with its trace, and each batch one correct callback."""

    faults_s = 4.0
    settle_s = 90.0
    required = ("submitted_jobs",)
    checks = ("outcome-differs", "outcome-wrong", "callback-count", "callback-early", "callback-wrong")

    @override
    def start(self) -> None:
        self._numbers = count()
        self._ledger = OutcomeLedger(self.tally, self.context.violate)
        self._ids: list[tuple[bytes, str]] = []  # the name and ID from each confirmed submit
        self._batches: dict[bytes, list[bytes]] = {}  # the jobs of each batch that may have been stored
        self._submitting = 0
        self.spawn("operator", self._operate)

    # -- the operator --------------------------------------------------------------------------------------------------

    async def _operate(self, machine: Machine) -> None:
        mq = client_of(machine)
        create = partial(mq.topics.create, partitions=PARTITIONS, queues=True, keyless=True, exist_ok=True)
        await until_done(partial(create, JOBS, results="1h"))
        await until_done(partial(create, CALLBACKS))
        self._submitting = 2
        callers = [self.spawn(f"caller {number}", self._call) for number in range(self._submitting)]
        callers.append(self.spawn("resumer", self._resume))
        reader = self.spawn("callback reader", self._read_callbacks)
        workers = [self.spawn(f"worker {number}", self._work) for number in range(2)]
        steering = self.spawn("steering", self._steer)
        while self._submitting:
            await asyncio.sleep(self.chance.random() * 1.2)
            workers.pop(0).kill(silently=self.chance.random() < 0.3)
            workers.append(self.spawn(f"worker {len(self.machines)}", self._work))
        while any(one.alive for one in (*callers, steering)) or not await until_done(partial(_is_drained, mq)):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.5)
        for process in (*workers, reader):
            process.ask_to_stop()
        await self._audit(mq)

    async def _steer(self, machine: Machine) -> None:
        mq = client_of(machine)
        while self._submitting:
            await asyncio.sleep(self.chance.random() * 0.3)
            if self.chance.random() < 0.15:
                await attempt(mq.queues.purge_all(JOBS, group=GROUP))
            elif self._ids:
                name, id_ = self.chance.choice(self._ids[-6:])
                if await attempt(mq.job(id_).cancel()):
                    self._ledger.cancelled.add(name)

    # -- callers -------------------------------------------------------------------------------------------------------

    async def _call(self, machine: Machine) -> None:
        mq = client_of(machine)
        kinds = self._batch, self._plain, self._duplicate, self._request, self._plain
        waits = []
        for number in range(ROUNDS_MAX):
            if number >= ROUNDS_MIN and self._ids and not self.context.producing:
                break
            name = b"%d" % next(self._numbers)
            waits.append(start_task(kinds[number % len(kinds)](mq, name)))
            await asyncio.sleep(self.chance.random() * 0.4)
        self._submitting -= 1
        await asyncio.gather(*waits)

    async def _plain(self, mq: Corgi, name: bytes) -> None:
        if job := await attempt(mq.submit(JOBS, name, **self._options())):
            await self._await_own(mq, name, job.id)

    async def _duplicate(self, mq: Corgi, name: bytes) -> None:
        submit = partial(mq.submit, JOBS, name, dedup_id=name.decode(), **self._options())

        async def submit_after(pause_s: float) -> None:
            await asyncio.sleep(pause_s)
            await self._await_own(mq, name, (await until_done(submit)).id)

        await asyncio.gather(submit_after(0.0), submit_after(self.chance.choice((0.0, 0.1, 1.0))))

    async def _request(self, mq: Corgi, name: bytes) -> None:
        try:
            outcome = await _outcome_of(mq.request(JOBS, name, timeout=self.chance.choice((0.1, 1.0, 5.0))))
        except CorgiError as error:
            if not (is_transient(error) or error.code in ("timeout", "no-worker")):
                raise
        else:
            self._ledger.received[name].append(outcome)

    async def _batch(self, mq: Corgi, name: bytes) -> None:
        jobs = self._batches[name] = [b"%b/%d" % (name, at) for at in range(self.chance.randint(2, BATCH_JOBS_MAX))]
        try:
            batch = await mq.submit_batch(JOBS, jobs, then=Message(topic=CALLBACKS, value=name))
        except CorgiError as error:
            if not (is_transient(error) or error.code in _BATCH_ABORTED):
                raise
        else:
            await asyncio.gather(*map(partial(self._await_own, mq), jobs, batch.jobs or (), strict=False))
            await batch.result(None)

    def _options(self) -> dict[str, Any]:
        options: dict[str, Any] = {"key": b"%d" % self.chance.randrange(KEYS)}
        timing = self.chance.choice(("", "delay", "expires"))
        return options | ({timing: 0.05 + self.chance.random() * 0.6} if timing else {})

    async def _await_own(self, mq: Corgi, name: bytes, id_: str) -> None:
        self._ids.append((name, id_))
        self.cluster.count("submitted_jobs")
        await self._await(mq, name, id_)

    async def _await(self, mq: Corgi, name: bytes, id_: str, pause_s: float = 0.0) -> None:
        await asyncio.sleep(pause_s)
        outcome = await _outcome_of(mq.job(id_).result(None))
        self._ledger.received[name].append(outcome)
        self.cluster.count(f"submitted_jobs_{outcome.state}")

    async def _resume(self, machine: Machine) -> None:
        mq = client_of(machine)
        waits: list[asyncio.Task[None]] = []
        while self._submitting:
            await asyncio.sleep(0.1)
            for name, id_ in self._ids[len(waits) :]:
                waits.append(start_task(self._await(mq, name, id_, self.chance.choice((0.0, 0.3, 2.0)))))
        await asyncio.gather(*waits)

    # -- consumers -----------------------------------------------------------------------------------------------------

    async def _work(self, machine: Machine) -> None:
        async def handle(job: Delivered[bytes]) -> bytes | None:
            job.progress(job.attempt)
            await asyncio.sleep(self.chance.choice((0.0, 0.05, 0.6)) * self.chance.random())
            luck = self.chance.random()
            if luck < 0.1:
                job.reject("the job is invalid")
                return None
            if luck < 0.25:
                raise SimulatedError
            name = job.value or b""
            result = b"%b by run %d" % (name, next(self._numbers))
            self._ledger.returned[name].add(result)
            return result

        await _run(machine, handle, JOBS, results=True, attempts=3, concurrency=3)

    async def _read_callbacks(self, machine: Machine) -> None:
        mq = client_of(machine)

        async def check(callback: Delivered[bytes]) -> None:
            batch = mq.batch((callback.header(batch_format.ID) or b"").decode())
            ids = (await batch.result(None)).jobs
            statuses = await asyncio.gather(*[until_done(mq.job(id_).status) for id_ in ids])
            unfinished = [id_ for id_, status in zip(ids, statuses, strict=True) if not status.ended]
            self._ledger.check_not_early(callback.value or b"", unfinished)

        await _run(machine, check, CALLBACKS, attempts=1_000)

    # -- the audit -----------------------------------------------------------------------------------------------------

    async def _audit(self, mq: Corgi) -> None:
        jobs = await _stored(mq, JOBS, "value")
        results = await _stored(mq, results_name(JOBS), "key")
        callbacks = await _stored(mq, CALLBACKS, "value")
        ids = {name: _id_of(copies[0]) for name, copies in jobs.items()} | dict(self._ids)
        for name, id_ in ids.items():
            await self._await(mq, name, id_)
            stored = results[parse_id(id_).query.token]
            values = [None if one.header(job_results.KIND) else one.value for one in stored]
            events = await until_done(partial(_events_of, mq, id_, jobs[name]))
            self._ledger.check_job(name, Evidence(len(jobs[name]), events, values))
        for name, members in self._batches.items():
            self._ledger.check_batch(name, [job for job in members if job in ids], callbacks[name])
        self.context.history.other_operations += len(ids)


async def _run(machine: Machine, handler: Any, topic: str, **options: Any) -> None:
    options |= {"group": GROUP, "backoff": "50ms", "session_timeout": SESSION, "stop": machine.stop}
    await until_done(partial(client_of(machine).run, machine.checked(handler), topic, **options))


async def _outcome_of(result: Awaitable[bytes]) -> Outcome:
    try:
        return Outcome("succeeded", await result)
    except JobFailed as failure:
        return Outcome(failure.state)


async def _is_drained(mq: Corgi) -> bool:
    """Look at the stages in the order in which a batch passes them. An open transaction may still add to the next."""
    for topic in (JOBS, batches_name(JOBS), CALLBACKS):
        if await mq.transactions():
            return False
        stats = await mq.queues.stats(topic, group=GROUP)
        if stats.unsettled or stats.delayed:
            return False
    return True


async def _stored(mq: Corgi, topic: str, field: str) -> defaultdict[bytes, list[Message[bytes]]]:
    """Return a topic's committed messages, by one of their fields."""

    async def replay() -> list[Message[bytes]]:
        return [message async for message in mq.replay(topic)]

    found: defaultdict[bytes, list[Message[bytes]]] = defaultdict(list)
    for message in await until_done(replay):
        found[getattr(message, field)].append(message)
    return found


def _id_of(job: Message[bytes]) -> str:
    return JobAddress(JOBS, job.partition, JobQuery(job_results.token_of(job.headers) or b"", job.offset)).id


async def _events_of(mq: Corgi, id_: str, copies: list[Message[bytes]]) -> list[str]:
    """Return the kinds of the events in a job's trace, or in that of its timer if it has no message."""
    if copies:
        traces = await mq.trace(JOBS, at=(copies[0].partition, copies[0].offset))
    elif parse_id(id_).query.timer:
        traces = await mq.trace(JOBS, timer=id_.partition("~")[0])
        if not traces:
            return ["unknown"]  # compaction has removed the timer
    else:
        return []
    return [event.kind for event in traces[0].events if event.group in ("", GROUP)]
