"""The client of a program with flows. At the end it lets them all finish, and then expects them to be deleted."""

import asyncio
from contextlib import contextmanager

import corgi
from corgi.base.topics.part_names import is_steps_name
from corgi.broker.queues.flows.records import CURSORS_KEY
from corgi.client.flows.replay.admission import HANDLED
from corgi.client.job_ids import parse_id
from model.flows.plans import FUNCTIONS, named, waits_in
from model.flows.rules import Flow, FlowModel, IdempotencyKeys
from model.flows.steps import FAULTS, STEPS
from model.flows.workers import APP, Worker
from model.runs import Run
from model.states import Mismatch

RESULTS_S = 3
FINISH_S = 150  # without any start of an attempt; far less than the day after which a caller checks its children
SWEEPS_MAX = 12
AWAKE_S = 3.0
ONE_NODE_EVERY = 4


class FlowRun(Run):
    """Its ``disturbances`` count the faults, each of which may cost a job one attempt."""

    model = FlowModel
    features = ("two_workers", "few_slots", "worker_faults")
    step_kinds = (*STEPS, *FAULTS)

    @classmethod
    def theme_of(cls, seed):
        return ("three_nodes",) if seed % ONE_NODE_EVERY else ()

    async def set_up(self):
        self.flows = {}  # by token
        self.idempotency_keys = IdempotencyKeys()
        self.workers = []
        self.repairs = 0
        self.disturbances = 0
        self._supervisors = []
        self._attempt_began = self.site.now()
        for number, name in enumerate(FUNCTIONS):
            partitions = (self.program.partitions + number - 1) % 3 + 1
            await self.mq.topics.create(f"{APP}.{name}", kind="tasks", partitions=partitions, results=RESULTS_S)
        self._app = Worker(self).app
        self.start_workers()

    async def look(self, *, thorough):
        return lambda state: None

    @contextmanager
    def disturbed(self):
        self.disturbances += 1
        with super().disturbed():
            yield

    # For steps and workers

    def say(self, text):
        self._say(f"    {text}")

    def fail(self, error):
        self._loop.call_soon_threadsafe(self._end, error)

    def flow_of(self, token, id_, task):
        self._attempt_began = self.site.now()
        if token not in self.flows:
            self.flows[token] = flow = Flow(id_, task, self.flows.get(task.parent))
            if flow.parent is not None:
                flow.parent.add_child(flow)
        return self.flows[token]

    def letters(self, function):
        return self.mq.dead_letters(f"{APP}.{function}", group="workers")

    async def submit(self, name, task, *, key, delay):
        function = self._app.functions[name]
        job = await self.mq.submit(function.topic, function.message(task).value, key=key, delay=delay)
        self.spawn(self._check_result(self.flow_of(_token_in(job.id), job.id, task), function))

    async def send(self, flow, name):
        flow.offered[name].append(value := next(self.numbers))
        flow.offered_at[value] = self.site.now()
        was_read = name in flow.seen
        counts = await self.mq.job(flow.id).send(name, value)
        self.say(f"sending {value} to {name} of {flow.id} returns {counts}")
        if counts and name in flow.sent_at:  # it is kept for a mailbox until the flow waits, and the first one counts
            if was_read:
                raise Mismatch("a second value counts", flow.id, name)
            flow.offered[name].remove(value)
            return
        if counts:
            flow.sent_at[name] = self.site.now()
            flow.offered[name] = [value]
            return
        flow.offered[name].remove(value)
        now = self.site.now()
        if not (flow.offered[name] or flow.has_returned or flow.may_be_cancelled or flow.may_have_timed_out(name, now)):
            raise Mismatch("a flow refuses a value that it can still read", flow.id, name)

    async def cancel(self, flow):
        self.say(f"cancelling {flow.id}")
        flow.was_cancel_requested = True
        flow.was_cancelled = await self.mq.job(flow.id).cancel()

    async def dead_children(self, flow):
        """Return the dead children that a retry of this flow would submit again, or none unless it has ended."""
        status = await self._status_of(flow)
        if status is None or not status.ended:
            return []
        listed = [child for step in status.steps for child in step.children]
        return [self.flows[_token_in(child.id)] for child in listed if child.state == "dead"]

    async def revive(self, child):
        """Retry a child's dead letter, and note whether that has certainly opened its job again."""
        if not await self._has_ended(child):
            return
        deaths = child.deaths
        await self.letters(child.function).retry()
        status = await self._status_of(child)
        if status is not None and (status.state == "succeeded" or not status.ended) and not child.may_be_cancelled:
            self.say(f"{child.id} is open again")
            child.revived_after = deaths

    def start_workers(self):
        self._loop = asyncio.get_running_loop()
        self._needs_workers = True
        self.workers = [Worker(self) for _ in range(1 + ("two_workers" in self.program.features))]
        self._supervisors = [self.spawn(self._supervise(number)) for number in range(len(self.workers))]

    async def end_workers(self, how):
        self._needs_workers = False
        for worker in self.workers:
            getattr(worker, how)()
        await asyncio.gather(*self._supervisors)

    async def leap(self, seconds):
        await asyncio.sleep(0.2)
        self.site.cluster.leap(seconds)
        await asyncio.sleep(AWAKE_S)

    async def _supervise(self, number):
        await self.workers[number].work()
        while self._needs_workers:
            self.workers[number] = Worker(self)
            await self.workers[number].work()

    async def _check_result(self, flow, function):
        try:
            flow.check_value(function._signature.result.decode(await self.mq.job(flow.id).result(None)))
        except corgi.JobFailed as failure:
            reasons = {"dead": flow.deaths, "cancelled": flow.may_be_cancelled, "result_expired": self.disturbances}
            if not reasons.get(failure.state):
                raise Mismatch(f"a flow ends as {failure.state} without a reason", flow.id) from None

    # The end of a program

    async def wind_up(self):
        self._say("letting all flows finish")
        self.repairs += 1
        await self._finish_flows()
        for flow in self.flows.values():
            if not (flow.has_returned or flow.may_be_cancelled or flow.may_be_dropped):
                raise Mismatch("a flow ends without returning", flow.id)
        await self.end_workers("stop")
        for _ in range(SWEEPS_MAX):
            await self.leap(600)
            if not (keys := await self._stored_keys()):
                return
        raise Mismatch("an expired flow stays", keys)

    async def _finish_flows(self):
        """Send the missing values and retry the letters, but leave the children of cancelled flows alone."""
        ended = set()
        began = self.site.now()
        while True:
            checked_at = self.site.now()
            unfinished = []
            for flow in [flow for flow in self.flows.values() if flow not in ended]:
                if await self._has_ended(flow):
                    ended.add(flow)
                    continue
                unfinished.append(flow)
                for name, _ in () if flow.must_be_cancelled else waits_in(named(flow.task.plan)):
                    if name not in flow.sent_at and not flow.has_returned:
                        await self.send(flow, name)
            functions = FUNCTIONS if any(flow.deaths for flow in self.flows.values()) else ()
            for name in functions:
                await self.letters(name).drop(lambda letter: HANDLED in letter.error)
            if retried := sum([(await self.letters(name).retry()).resolved for name in functions]):
                ended = {flow for flow in ended if not flow.deaths}
            await asyncio.sleep(1)
            if not (unfinished or retried) and self._attempt_began < checked_at and await self._is_drained():
                return
            if self.site.now() > max(began, self._attempt_began) + FINISH_S:
                is_orphan = any(flow.must_be_cancelled for flow in unfinished)
                rule = "a cancelled flow's child continues" if is_orphan else "a flow does not finish"
                raise Mismatch(rule, [flow.id for flow in unfinished])

    async def _has_ended(self, flow):
        status = await self._status_of(flow)
        return status is not None and status.ended

    async def _status_of(self, flow):
        try:
            return await self.mq.job(flow.id).status()
        except corgi.CorgiError as error:  # a new leader first waits for the workers that may hold the job
            if not (error.retryable and self.disturbances):
                raise
            return None

    async def _is_drained(self):
        """Return whether no job is left that has not started yet, such as one whose submit was in doubt."""
        for name in FUNCTIONS:
            stats = await self.mq.queues.stats(f"{APP}.{name}", group="workers")
            if stats.unsettled or stats.delayed or stats.dead:
                return False
        return True

    async def _stored_keys(self):
        values = {}
        for topic in filter(is_steps_name, [topic.name for topic in await self.mq.topics.list()]):
            async for message in self.mq.replay(topic):
                values[topic, message.partition, message.key] = message.value
        return [place for place, value in values.items() if value is not None and place[-1] != CURSORS_KEY]


def _token_in(id_):
    return parse_id(id_).query.token.decode()
