"""Flows whose first run and replays must see the same. Each line must have one outcome."""

import asyncio
import collections
import enum
import uuid
from decimal import Decimal

import pydantic
from rig import running

import corgi

app = corgi.App("corners")
seen = collections.defaultdict(set)


class Reason(enum.Enum):
    FUNDS = "funds"
    STOLEN = "stolen"


class DeclinedError(Exception):
    def __init__(self, reason: Reason, missing: Decimal) -> None:
        self.reason, self.missing = reason, missing


class Refund(pydantic.BaseModel):
    cents: int
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


async def charge() -> None:
    raise DeclinedError(Reason.FUNDS, Decimal("1.50"))


@app.job(attempts=1)
async def dunning(job: corgi.Context) -> None:
    try:
        await job.step("charge", charge)
    except DeclinedError as error:
        seen["decline"].add((error.reason is Reason.FUNDS, repr(error.missing)))
    await job.sleep("grace", "2s")


@app.job(attempts=1)
async def refund(job: corgi.Context) -> None:
    request = await job.wait_for("request", Refund, timeout="1m")
    seen["refund ID"].add(request.id)
    await job.sleep("review", "2s")


async def main() -> None:
    await asyncio.sleep(5)
    await dunning.submit()
    await (await refund.submit()).send("request", {"cents": 5})
    await app.run(until_idle=True)
    for name, outcomes in seen.items():
        print(name, outcomes)


if __name__ == "__main__":
    with running():
        asyncio.run(main())
