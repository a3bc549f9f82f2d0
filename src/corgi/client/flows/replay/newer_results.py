"""Keeping a flow from continuing with a part of the result that a child's newer code has returned (ADR 92).

A child's result has the hash of its type, and the child's queue lists those hashes in the order of their first
declarations. A result of an older type loses the fields that the flow's code has removed. One of any other type must
arrive whole. Otherwise the flow waits for another worker, without using attempts.
"""

import logging
from typing import Protocol

from corgi.base.errors import OK, CorgiError
from corgi.base.jobs.flows import Entry
from corgi.base.jobs.job_results import GROUP_DEFAULT
from corgi.client.consume.delivered import Delivered, location
from corgi.client.consume.retry_policy import Waiting
from corgi.client.flows.replay.errors import StepError
from corgi.client.flows.replay.older_code import WAIT_S_MAX, postponement_s
from corgi.client.results.watch import outlast_outage
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.values.supplements import facts_in, supplemented
from corgi.wire.declaration_messages import ListResultTypes, ListResultTypesReply

logger = logging.getLogger("corgi.client")
ANSWER_S = 5.0  # for which the leader's answer counts as current
WARNING_INTERVAL_S = 60.0


class DeclaredResult(Protocol):
    """The type of a function's result in the flow's code."""

    @property
    def hash(self) -> bytes: ...

    def loss_in_result(self, value: bytes, sent_hash: bytes) -> str: ...


class NewerResults:
    """Those of all flows in one run."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._older: set[tuple[str, bytes, bytes]] = set()  # a topic, a type, and one that precedes it
        self._answers: dict[str, tuple[float, ListResultTypesReply]] = {}  # by topic, with their times
        self._warned_at = -WARNING_INTERVAL_S

    async def ending(
        self, job: Delivered[bytes], topic: str, own: DeclaredResult, outcome: Entry, now_ms: float
    ) -> Exception | None:
        """Return what ends the attempt, unless the flow may have the result in this outcome of a child."""
        value = supplemented(outcome.value or b"", outcome.supplement)
        sent = facts_in(value).type.encode()
        if sent in (b"", own.hash) or (topic, own.hash, sent) in self._older:
            return None
        if not (loss := own.loss_in_result(value, sent)):
            return None
        declared = await self._declared(topic)
        types = declared.types
        if own.hash in types and sent in types[: types.index(own.hash)]:
            self._older.add((topic, own.hash, sent))
            return None
        age_s = (now_ms - outcome.time_ms) / 1000
        if age_s >= WAIT_S_MAX and not (sent in types and declared.type_in_force in types[types.index(sent) :]):
            text = f"{loss}, and no newer worker took the flow within a day"
            return StepError.mismatch("codec", text, "deploy the newer code, and retry the dead letter")
        if (now := self._shell.loop.time()) >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = now
            logger.warning("%s waits for a worker with newer code: %s", location(job), loss)
        return Waiting(postponement_s(age_s))

    async def _declared(self, topic: str) -> ListResultTypesReply:
        known = self._answers.get(topic)
        if known is None or self._shell.loop.time() >= known[0] + ANSWER_S:
            answer = await outlast_outage(self._shell, lambda: self._ask(topic))
            known = self._answers[topic] = self._shell.loop.time(), answer
        return known[1]

    async def _ask(self, topic: str) -> ListResultTypesReply:
        try:
            route = await route_of(self._shell, topic)
            request = ListResultTypes(route.topic, 0, GROUP_DEFAULT)
            return await ask_for(self._shell, request, ListResultTypesReply, group=int(route.groups[0]))
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
        return ListResultTypesReply(OK)
