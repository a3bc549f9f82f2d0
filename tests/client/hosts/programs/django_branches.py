"""A flow whose branches and timed steps query a database. Prints how many connections are open at its end."""

import asyncio
import json
import os

import django
from django.conf import settings
from django.db import connection

import corgi

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}})
django.setup()
app = corgi.App(os.environ["APP"])
used = []


def query() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        used.append(cursor.db)


@app.job(attempts=1)
def flow(job: corgi.Context) -> dict[str, int]:
    job.sync.gather(lambda: job.sync.step("left", query), lambda: job.sync.step("right", query))
    job.sync.step("timed", query, timeout="1h")
    return {"used": len(used), "open": sum(database.connection is not None for database in used)}


async def main() -> None:
    job = await flow.submit()
    await app.run(until_idle=True)
    print(json.dumps(await job.result()))


asyncio.run(main())
