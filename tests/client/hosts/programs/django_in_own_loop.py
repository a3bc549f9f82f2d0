"""Jobs that break their connections in the executor of the program's own loop. Prints their threads."""

import asyncio
import json
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import django
import uvloop
from django.conf import settings
from django.db import connection

import corgi

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
django.setup()


def query_and_break() -> str:
    connection.cursor().execute("SELECT 1")
    connection.connection.close()
    return threading.current_thread().name


async def thread() -> str:
    return await asyncio.to_thread(query_and_break)


async def main():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, "own"))
    app, stop = corgi.App(os.environ["APP"]), asyncio.Event()
    function = app.job(attempts=1)(thread)
    async with await app.client():
        run = asyncio.create_task(app.run(stop=stop))
        threads = [await (await function.submit()).result() for _ in range(2)]
        stop.set()
        await run
    await asyncio.to_thread(lambda: connection.cursor().close())  # no job, so the connection stays open
    return [*threads, await asyncio.to_thread(lambda: connection.connection is not None)]


print(json.dumps([run(main()) for run in (asyncio.run, uvloop.run)]))
