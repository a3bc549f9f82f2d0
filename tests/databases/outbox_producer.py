"""A process that stores one order through an outbox, and stops at a step until it is killed or told to continue.

Arguments: the cluster, the database's URL, the topic, and the step. It prints "stopped" when it has reached the step.
"""

import asyncio
import sys

import sqlalchemy as sa

import corgi
from corgi.contrib.outbox import messages
from corgi.contrib.sqlalchemy import Outbox, outbox_table
from waiting import PATIENCE_S

servers, url, topic, wanted = sys.argv[1:]


def reach(step):
    if step == wanted:
        sys.stdout.write("stopped\n")
        sys.stdout.flush()
        sys.stdin.readline()


def between(function, before, after):
    async def call(*arguments):
        await asyncio.to_thread(reach, before)
        result = await function(*arguments)
        await asyncio.to_thread(reach, after)
        return result

    return call


messages.prepare = between(messages.prepare, "inserted", "prepared")
messages.commit = between(messages.commit, "committed", "sent")
engine = sa.create_engine(url)
with (
    corgi.connect_sync(servers, request_timeout=PATIENCE_S) as mq,
    Outbox(mq, engine, outbox_table(sa.MetaData()), producer=topic, check_after="100ms") as outbox,
):
    with engine.begin() as connection:
        connection.execute(sa.text("INSERT INTO orders VALUES ('order', 'new')"))
        outbox.publish(connection, topic, b"order")
    sys.stdin.read()
engine.dispose()
