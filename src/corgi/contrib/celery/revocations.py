"""Durable revocations, for tasks with an ETA.

Celery broadcasts a revocation, and the workers remember it for three hours. With other brokers a worker already holds
the task by then. Here the task waits in the cluster, possibly for longer than any worker lives. So the publisher of
the broadcast also stores the revocation, and the worker that receives the due task looks it up.
"""

import asyncio
import time

from kombu import serialization
from kombu.exceptions import KombuError

from corgi import Corgi
from corgi.contrib import jobs
from corgi.contrib.celery.records import Envelope

KEPT_S = 400 * 86_400
REMEMBERED_MS = 3 * 3_600_000  # as in Celery, a revocation also applies to tasks that are published this soon after it
AT_ONCE = 1_000


class Revocations:
    """The time of each revocation, by task id."""

    def __init__(self, topic: str) -> None:
        self._store = jobs.ResultStore(topic, KEPT_S, follows=True)

    async def add(self, mq: Corgi, task_ids: list[str]) -> None:
        now = b"%d" % (time.time() * 1000)
        await self._store.put(mq, task_ids[0], now)  # creates the topic
        for at in range(1, len(task_ids), AT_ONCE):
            await asyncio.gather(*[self._store.put(mq, task_id, now) for task_id in task_ids[at : at + AT_ONCE]])

    async def covers(self, mq: Corgi, task: Envelope) -> bool:
        """Return whether a task was revoked."""
        revoked_at = await self._store.get(mq, str(task.headers.get("id")))
        return revoked_at is not None and revoked_at.isdigit() and int(revoked_at) + REMEMBERED_MS > task.sent_ms


def revoked_by(command: Envelope) -> list[str]:
    """Return the ids of the tasks that a remote control command revokes on all workers."""
    if (
        b"revoke" not in command.body
        and b"terminate" not in command.body
        and command.content_type == "application/json"
    ):
        return []
    try:
        # This process has just encoded the command, so it is safe to decode even if it is a pickle.
        body = serialization.loads(command.body, command.content_type, command.content_encoding, force=True)
        if body["method"] not in ("revoke", "terminate") or body["destination"] or body.get("pattern"):
            return []
        task_ids = body["arguments"]["task_id"]
    except KombuError, LookupError, TypeError:
        return []
    return [str(one) for one in (task_ids if isinstance(task_ids, list | tuple | set) else [task_ids])]
