"""An application for ``corgi worker contract_worker:serve``. It has no code for signals, restarts or its connection."""

import functools

import contract_results
from contract_results import ERRORS, outcome
from contract_task import QUEUE, perform_async
from contract_terms import ATTEMPTS, SLOTS

import corgi
from corgi.contrib import jobs

__all__ = ["ERRORS", "outcome", "send", "serve"]

send = functools.partial(contract_results.send, prefix="worker")


async def serve(mq: corgi.Corgi) -> None:
    async def handle(message: corgi.Delivered[bytes]) -> str:
        return await perform_async(message.value.decode())

    topic = f"worker.{QUEUE}"
    await jobs.ensure_queue(mq, topic, results="1h")
    await mq.run(handle, topic, group="workers", concurrency=SLOTS, attempts=ATTEMPTS, results=True)
