"""Open batches on three local nodes: what they cost while they wait, and how long a callback takes beside them.

    python benchmarks/batches.py [--batches 10000] [--seconds 30] [--rounds 20]

Each open batch has jobs of a paused key. The worker and the submitter are separate clients in this process, so the
worker's share of a core is an upper bound. The callbacks are measured again after a restart of the worker.
"""

import argparse
import asyncio
import time
from statistics import median

from results import GROUP, PATIENCE_S, VALUE, Bench, Counting, cpu_shares

import corgi
from corgi.lab.bench.target import Target, TargetOptions, target

PAUSED = "paused"
SUBMITTERS = 32
JOBS = 2  # of each batch
JOB_S = 0.5  # so that a measured batch is asleep when its last job ends
IDLE_S = 5


async def open_batches(bench: Bench, topic: str, then: corgi.Message[bytes], count: int) -> None:
    """Submit batches that cannot end, and wait until the worker has put all of them to sleep."""
    numbers = iter(range(count))

    async def submit() -> None:
        for _ in numbers:
            await bench.caller.submit_batch(topic, [(PAUSED, VALUE)] * JOBS, then=then)

    await bench.caller.queues.pause(topic, group=GROUP, key=PAUSED)
    await asyncio.gather(*[submit() for _ in range(SUBMITTERS)])
    async with asyncio.timeout(PATIENCE_S):
        while (await bench.caller.queues.stats(topic + ".batches", group=GROUP)).waiting < count:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


async def shares(cluster: Target, seconds: float) -> str:
    """Describe the shares of a core that this process and each node use in the next seconds."""
    before_s = time.process_time()
    nodes = await cpu_shares(cluster, seconds)
    worker = (time.process_time() - before_s) / seconds
    return f"the worker {worker:.1%}, the nodes {', '.join(f'{share:.1%}' for share in nodes)}"


class Callbacks:
    """The handlers of the jobs and of the callbacks, which time one batch after another."""

    def __init__(self, bench: Bench, topic: str, then: corgi.Message[bytes]) -> None:
        self._bench = bench
        self._topic = topic
        self._then = then
        self._jobs = Counting(JOBS)
        self._callback = Counting(1)

    async def job(self, message: corgi.Delivered[bytes]) -> bytes:
        await asyncio.sleep(JOB_S)
        return await self._jobs.handle(message)

    async def callback(self, message: corgi.Delivered[bytes]) -> bytes:
        return await self._callback.handle(message)

    async def delays(self) -> str:
        """Describe the times from a batch's last handler to the handler of its callback."""
        delays_s = []
        for _ in range(self._bench.rounds):
            self._jobs, self._callback = Counting(JOBS), Counting(1)
            await self._bench.caller.submit_batch(self._topic, [VALUE] * JOBS, then=self._then)
            await self._callback.wait()
            delays_s.append(self._callback.finished_at - self._jobs.finished_at)
        return f"{median(delays_s):.2f} s after the last job (at most {max(delays_s):.2f} s); target within 2 s"


async def main(cluster: Target, count: int, seconds: float, rounds: int) -> None:
    async with corgi.connect(cluster.native) as caller, corgi.connect(cluster.native) as worker:
        bench = Bench(cluster, caller, worker, rounds, 1.0)
        async with bench.topic() as topic, bench.topic() as done:
            then = corgi.Message(topic=done, value=b"done")
            callbacks = Callbacks(bench, topic, then)
            async with bench.working(done, callbacks.callback):
                async with bench.working(topic, callbacks.job):
                    print(f"without batches: {await shares(cluster, min(IDLE_S, seconds))} of a core")
                    await open_batches(bench, topic, then, count)
                    print(f"{count:,} open batches: {await shares(cluster, seconds)} of a core; target under 5%")
                    print(f"a callback beside them: {await callbacks.delays()}")
                async with bench.working(topic, callbacks.job):
                    print(f"after a restart of the worker: {await callbacks.delays()}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--batches", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=30.0, help="how long to measure the waiting batches")
    parser.add_argument("--rounds", type=int, default=20, help="how many callbacks to time")
    arguments = parser.parse_args()
    with target(TargetOptions()) as running:
        print(running.describe())
        asyncio.run(main(running, arguments.batches, arguments.seconds, arguments.rounds))
