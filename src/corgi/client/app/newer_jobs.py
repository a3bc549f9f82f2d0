"""Keeping a worker from running the jobs of newer code with a part of their arguments (ADR 92).

A type is older than the worker's own only if workers declared it first. Any other type counts as newer. A job of such
a type runs if its whole argument arrives, and otherwise waits for another worker, without using attempts.
"""

import asyncio
import logging
from math import inf
from typing import Any

from corgi.base.errors import OK, CorgiError
from corgi.base.jobs.declarations import ARGUMENT_TYPE
from corgi.client.app.declarations import declare
from corgi.client.app.function import Function
from corgi.client.consume.delivered import Delivered, location
from corgi.client.consume.retry_policy import Postponed, Rejected
from corgi.client.corgi import Corgi
from corgi.client.messages import Message
from corgi.client.tasks import start_task
from corgi.wire.declaration_messages import DeclareReply

logger = logging.getLogger("corgi.client")
WAIT_S_MAX = 86_400.0  # from a job's timestamp
DELAY_S_MIN, DELAY_S_MAX = 1.0, 60.0  # of one postponement, which is a quarter of the job's age
ANSWER_S = 2 * DELAY_S_MAX  # for which the leader's answer counts as current
WARNING_INTERVAL_S = 60.0


class NewerJobs:
    """Those of one function."""

    def __init__(self, mq: Corgi, function: Function[*tuple[Any, ...], Any]) -> None:
        self._mq = mq
        self._function = function
        self._own = function._signature.type.hash
        self._understood: set[bytes | None] = {None, self._own}
        self._declared = DeclareReply(OK)
        self._answered_at = self._warned_at = -inf
        self._asking: asyncio.Task[None] | None = None

    @property
    def has_result_type(self) -> bool:
        """Whether the cluster has recorded the type of this worker's results, so that flows can tell its age."""
        return self._declared.has_result_type

    def check(self, job: Delivered[Any], argument: Message[bytes]) -> None:
        """Raise Postponed or Rejected unless this worker may run a job. A continued flow has another ``argument``."""
        sent = argument.header(ARGUMENT_TYPE)
        if sent not in self._understood and (loss := self._function._signature.loss(argument)):
            raise self._refusal(job, argument.timestamp, sent or b"", loss)

    def learn(self, declared: DeclareReply) -> None:
        """Take note of the order of the types."""
        self._declared, self._answered_at = declared, self._mq._shell.loop.time()
        if self._own in declared.types:
            self._understood.update(declared.types[: declared.types.index(self._own)])

    def close(self) -> None:
        if self._asking is not None:
            self._asking.cancel()

    def _refusal(self, job: Delivered[Any], since_ms: int, sent: bytes, loss: str) -> Exception:
        shell = self._mq._shell
        now, age_s = shell.loop.time(), shell.wall() - since_ms / 1000
        is_overdue, is_current = age_s >= WAIT_S_MAX, now < self._answered_at + ANSWER_S
        if is_overdue and is_current and not self._has_worker_for(sent):
            return Rejected(f"{loss}, and no newer worker took the job within a day; deploy one, and retry the job")
        if (is_overdue or self._own not in self._declared.types) and not is_current and self._asking is None:
            self._asking = start_task(self._ask(), loop=shell.loop)
        if now >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = now
            logger.warning("%s waits for a worker with newer code: %s", location(job), loss)
        return Postponed(min(max(age_s / 4, DELAY_S_MIN), DELAY_S_MAX))

    def _has_worker_for(self, sent: bytes) -> bool:
        """Return whether the declaration in force, which is one that has workers, has this type or a later one."""
        types = self._declared.types
        return sent in types and self._declared.type_in_force in types[types.index(sent) :]

    async def _ask(self) -> None:
        try:
            self.learn(await declare(self._mq, self._function._declaration))
        except CorgiError as error:
            logger.debug("the types of %s were not read: %s", self._function.topic, error)
        finally:
            self._asking = None
