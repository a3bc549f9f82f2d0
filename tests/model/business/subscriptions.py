"""A named flow that continues as new. Its mailbox yields each accepted value once and in order."""

from datetime import UTC, datetime
from math import inf

from model.business.story import CLOCK_S, Story

BOX = "changes"
END = -1
KINDS = ("take", "take", "timeout", "until", "race", "sleep_until", "write", "patch", "alias")


class Subscription(Story):
    def __init__(self, run, name):
        super().__init__(run, name)
        chance = self.chance
        self._lives = [
            [(chance.choice(KINDS), chance.choice([0.02, 0.3, 1.0])) for _ in range(chance.randint(0, 4))]
            for _ in range(chance.randint(1, 4))
        ]
        self._names = [name]
        self._accepted = {}  # the time at which each value's send has returned True
        self._in_doubt = set()
        self._first_deadline = inf

    # The client

    async def play(self):
        run, chance = self.run, self.chance
        id_ = await run.submit("subscribe", [self.name, 0, []], name=self.name)
        for value in range(chance.randint(1, 12)):
            await self.pause(0, 0.005, 0.05, 0.6)
            await self._send(value, has_id=value % 3 > 0)
            if (old := chance.randrange(value + 1)) % 3 and old in self._accepted:
                self.require(await self._send(old, has_id=True), "a repeated value is refused", old)
            if chance.random() < 0.1:
                await run.call(lambda: self._job().send(BOX, "unfit"))
        while not await self._send(END, has_id=True):
            await self.pause(1)
        received = await run.outcome("subscribe", id_)
        certain = [value for value in received if value not in self._in_doubt]
        is_exact = certain == list(self._accepted) and len(set(received)) == len(received)
        self.require(is_exact, "the received values differ from the accepted ones", received, list(self._accepted))
        self.require(await run.submit("subscribe", [self.name, 0, []], name=self.name) == id_, "a name has two jobs")

    def _job(self):
        return self.run.functions["subscribe"].named(self.chance.choice(self._names))

    async def _send(self, value, *, has_id):
        def send():
            return self._job().send(BOX, value, dedup_id=str(value) if has_id else None)

        is_accepted = await self.run.call(send, repeats=has_id)
        self.run.say(f"sending {value} to {self.name} returns {is_accepted}")
        if is_accepted is None:
            self._in_doubt.add(value)
        elif is_accepted:
            self._accepted.setdefault(value, self.run.now())
        else:
            self.require(self.run.now() > self._first_deadline - CLOCK_S, "an open mailbox refuses a value", value)
        return is_accepted

    # The flow

    async def subscribe(self, worker, job, life, received):
        worker.report(f"{self.name} runs life {life} with {received}")
        self.see((life, "argument"), tuple(received))
        for number, (kind, seconds) in enumerate(self._lives[life]):
            name = f"{kind}{number}"
            if kind in ("write", "patch"):
                await getattr(self, kind)(worker, job, name)
            else:
                await getattr(self, f"_{kind}")(job, (life, name), seconds, received)
            worker.report(f"{self.name} has {received} after {name}")
        if life + 1 < len(self._lives):
            await job.continue_as_new([self.name, life + 1, received])
        while END not in received:
            await self._take(job, (life, "end"), 0, received)
        return received

    def _note(self, place, value, received):
        received.append(value)
        return self.see(("value", len(received)), (place, value))

    def _check_received(self, place, before, received):
        """Check a loop that has ended at the time ``before``, or later."""
        self.see(place, len(received))
        self.require(self.run.now() > before - CLOCK_S, "a mailbox's loop ends early", place)
        missed = [value for value, at in self._accepted.items() if at < before - CLOCK_S and value not in received]
        self.require(not missed, "a mailbox's loop ends before a value that came in time", place, missed)

    async def _take(self, job, place, _, received):
        if END not in received:
            self._note(place, await anext(job.receive(BOX, int)), received)

    async def _timeout(self, job, place, seconds, received):
        since = self.see((place, "begins"), None)
        async for value in job.receive(BOX, int, timeout=seconds):
            since = self._note(place, value, received)
        self._check_received(place, since + seconds, received)

    async def _until(self, job, place, seconds, received):
        deadline = self.see((place, "begins"), None) + seconds
        self._first_deadline = min(self._first_deadline, deadline)
        async for value in job.receive(BOX, int, until=datetime.fromtimestamp(deadline, UTC)):
            self._note(place, value, received)
        self._check_received(place, deadline, received)

    async def _race(self, job, place, seconds, received):
        name = place[1]
        won, value = await job.race(name, value=anext(job.receive(BOX, int)), tick=job.sleep(f"{name} tick", seconds))
        self.see(place, won)
        if won == "value":
            self._note(place, value, received)

    async def _sleep_until(self, job, place, seconds, _):
        due = self.see(place, None) + seconds
        await job.sleep_until(place[1], datetime.fromtimestamp(due, UTC))
        self.require(self.run.now() > due - CLOCK_S, "a sleep ends early", place)

    async def _alias(self, job, place, *_):
        await job.add_name(name := f"{self.name} {place[1]}")  # a later life may add the same one
        self._names.append(name)
