"""Flows that activate a time zone and a language. Prints what their steps and branches see in other threads."""

import asyncio
import json
import os

import django
from django.conf import settings
from django.utils import timezone, translation

import corgi

settings.configure(TIME_ZONE="UTC")
django.setup()
app = corgi.App(os.environ["APP"])


def look() -> str:
    return f"{timezone.get_current_timezone_name()} {translation.get_language()}"


@app.around
async def in_german(_: corgi.Context):
    with translation.override("de"):
        yield


@app.job(attempts=1)
def plain(job: corgi.Context) -> list[str]:
    with timezone.override("Asia/Tokyo"):
        seen = [job.sync.step("own", look), job.sync.step("timed", look, timeout="1h"), *job.sync.gather(look)]
    return [*seen, job.sync.step("after", look, timeout="1h")]


@app.job(attempts=1)
async def coroutine(job: corgi.Context) -> list[str]:
    with timezone.override("Asia/Tokyo"):
        return [await job.step("thread", look)]


async def main() -> None:
    jobs = [await coroutine.submit(), await plain.submit()]
    await app.run(until_idle=True)
    print(json.dumps([seen for job in jobs for seen in await job.result()]))


asyncio.run(main())
