"""A story: one business process, with its client, the code of its flow, and its part of the ledger."""

import asyncio
from abc import ABC, abstractmethod
from random import Random

from sqlalchemy import text

from model.states import Mismatch

CLOCK_S = 0.05  # by which a worker's estimate of the leader's clock may be wrong


class Story(ABC):
    """Its flow's code runs in workers, and reports here directly. ``chance`` is only for the plan and the client."""

    def __init__(self, run, name):
        self.run = run
        self.name = name
        self.chance = Random(f"{run.seed} {name}")
        self._crashes_in_write = run.is_virtual and Random(f"{run.seed} {name} write").random() < 0.2
        self._seen = {}
        self._passed_by_old_code = set()

    @abstractmethod
    async def play(self):
        """Act as the client, until the story's jobs have ended."""

    def debts(self):
        """Return the work that a retry of the dead letters must still complete."""
        return []

    def check(self):  # noqa: B027 - optional
        """Compare the ledger with the outcome, once nothing runs."""

    def require(self, condition, rule, *details):
        """Fail the program. An exception would only fail the attempt."""
        if not condition:
            self.run.fail(Mismatch(rule, self.name, *details))

    def see(self, place, value):
        """Note what an attempt has seen at a place of its flow, and return when the first one did."""
        first, at = self._seen.setdefault(place, (value, self.run.now()))
        self.require(first == value, "a flow changes its path", place, first, value)
        return at

    async def pause(self, *choices_s):
        await asyncio.sleep(self.chance.choice(choices_s) * self.chance.random())

    async def write(self, worker, job, name):
        """Insert a row in a transaction. Its value distinguishes it from the row of any other try."""
        key = job.idempotency_key(name)

        def insert(connection) -> int:
            worker.report(f"{self.name} inserts {name}")
            connection.execute(text("INSERT INTO writes VALUES (:key, :n)"), {"key": key, "n": (n := self.run.events)})
            if self._crashes_in_write:  # after the commit, and before the journal has the value
                self._crashes_in_write = False
                worker.kill()
            return n

        number = await job.transaction(name, self.run.engine, insert)
        self.require((rows := self.run.rows(key)) == [number], "a transaction is lost or repeated", name, number, rows)

    async def patch(self, worker, job, name):
        """Take a step that the deploy replaces."""
        place = job.idempotency_key(name)
        if not worker.is_new:
            self._passed_by_old_code.add(place)
        path = "new" if worker.is_new and await job.patched(name) else "old"
        self.require(path == "new" or place in self._passed_by_old_code, "a patch is not taken", name)

        async def work() -> None:
            worker.report(f"{self.name} takes the {path} path of {name}")

        await job.step(f"{path} {name}", work)
        self.see(place, path)
