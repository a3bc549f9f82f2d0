"""Members of a consumer group. They report every start to the model, and wait for a step to give the verdict."""

import asyncio

import corgi
from model.streams.rules import ATTEMPTS, OUTPUTS, TOPIC, StreamModel, result_key

ACK = ("ack", 0.0)  # a verdict and its delay


class HandlerFailure(Exception):
    pass


class Member:
    """A worker process, with a client of its own."""

    def __init__(self, run, step, mq):
        self._run = run
        self._step = step
        self._mq = mq
        self._stop = asyncio.Event()
        self._has_left = False
        mq._shell.chance = lambda: 0.5  # no jitter in backoffs
        self._report("joins", self._join)
        self._task = run.spawn(self._work())

    async def stop(self):
        self._report("stops", lambda _, group: group.rebalance())
        self._stop.set()
        if self._step.kind == "subscription":
            self._task.cancel()
        await asyncio.wait([self._task])
        self._leave()

    def kill(self):
        self._leave(killed=True)
        self._run.site.kill(self._mq)
        self._task.cancel()

    def _join(self, _, group):
        step = self._step
        group.join(step.worker, "key" if step.kind == "subscription" else step.order)  # it has no such option

    def _leave(self, *, killed=False):
        self._report("leaves", lambda _, group: group.leave(self._step.worker, killed=killed))
        self._has_left = True

    async def _work(self):
        try:
            await self._consume()
        except corgi.CorgiError:
            if not self._has_left:
                raise
        finally:
            await self._mq.close()

    async def _consume(self):
        mq, step = self._mq, self._step
        membership = {"group": step.group, "rebalance_timeout": "500ms"}
        if "slices" in self._run.program.features:
            membership |= {"sharing": "key", "slices": 4}
        options = membership | {"order": step.order, "concurrency": 256, "stop": self._stop}
        if step.order == "none":
            options["retry"] = "place"  # the model has no retry topic
        if "defaults" not in self._run.program.features:
            options |= {"attempts": ATTEMPTS, "backoff": "10ms", "start": "earliest"}
        match step.kind:
            case "run":
                await mq.run(self._handle, TOPIC, **options)
            case "pattern":
                await mq.run(self._handle, TOPIC + "*", **options)
            case "exactly_once":
                await mq.run(self._handle, TOPIC, semantics="exactly_once", **options)
            case "batches":
                await mq.run_batches(self._handle_list, TOPIC, batch=3, **options)
            case "subscription":
                async with mq.subscribe(TOPIC, **membership) as messages:
                    async for message in messages:
                        async with message:
                            self._begin(message)
                            self._finish(message, *ACK)

    async def _handle(self, message):
        await self._handle_list([message])
        if self._step.kind == "exactly_once":
            return corgi.Message(topic=OUTPUTS, key=result_key(int(message.value), message.key), value=message.value)
        return None

    async def _handle_list(self, messages):
        """Wait for the verdict on one of the messages, and acknowledge the others."""
        verdicts = [self._begin(message) for message in messages]
        try:
            if not any(verdict.done() for verdict in verdicts):
                await asyncio.wait(verdicts, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            for message in messages:
                self._report(f"is interrupted in {int(message.value)}", StreamModel.interrupt, int(message.value))
            raise
        for message, verdict in zip(messages, verdicts, strict=True):
            self._finish(message, *(verdict.result() if verdict.done() else ACK))

    def _begin(self, message):
        """Report a start, and return the future of its verdict."""
        step, number, attempt = self._step, int(message.value), message.attempt
        self._report(f"starts {number}, attempt {attempt}", StreamModel.start, step.worker, number, attempt)
        verdict = self._run.verdicts[step.group, number] = asyncio.get_running_loop().create_future()
        if plan := self._run.plans.get(number):
            verdict.set_result((plan, 0.0))
        return verdict

    def _finish(self, message, verdict, wait_s):
        number = int(message.value)
        if verdict == "ack" and self._step.kind == "exactly_once":
            verdict = "output"
        self._report(f"gives {number} the verdict {verdict}", StreamModel.finish, number, verdict, wait_s)
        if verdict == "raise" and self._step.kind != "batches":  # where it would fail the whole list
            raise HandlerFailure
        if verdict == "raise":
            message.retry()
        elif verdict == "retry":
            message.retry(after=wait_s)
        elif verdict == "reject":
            message.reject("rejected by a step")

    def _report(self, text, rule, *arguments):
        def event(state):
            rule(state, state.groups[self._step.group], *arguments)

        if not self._has_left:
            self._run.report(f"worker {self._step.worker} {text}", event)
