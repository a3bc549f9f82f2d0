"""Every call, command, route and page that names a job accepts a submitted job's ID, in each of its forms."""

import asyncio
import html
import subprocess
import sys
from urllib.parse import quote

import pytest
from console_support import submit
from gateway_support import embedded_site

import corgi
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.testing.embedded import Broker
from outbox_support import Table
from results_support import GROUP, TOPIC, error_of

pytestmark = pytest.mark.long

FORMS = ("stored", "delayed", "outbox")
LETTERS = f"/v1/topics/{TOPIC}/dead-letters/resolve?group={GROUP}"
STEERED = f"job=ID&topic={TOPIC}&group={GROUP}&state=ready"
WAITING = "ready delayed"

# How the job is used, its state before, text that the output must contain, and its possible states afterwards.
USES = [
    ("corgi job status ID", "waiting", "state:", WAITING),
    ("corgi job result ID", "succeeded", "dinner", "succeeded"),
    ("corgi job cancel ID", "waiting", "cancelled", "cancelled"),
    (f"corgi job cancel ID --group {GROUP}", "waiting", "cancelled", "cancelled"),
    (f"corgi job run-now ID --group {GROUP}", "waiting", "due now", "ready"),
    ("corgi timer cancel ID", "delayed", "cancelled", "cancelled"),
    ("corgi trace ID", "waiting", "key table", WAITING),
    ("corgi trace ID", "succeeded", "done", "succeeded"),
    ("corgi trace ID", "dead", "off the menu", "dead"),
    (f"corgi trace {TOPIC} --timer ID", "waiting", "key table", WAITING),
    (f"corgi dlq show {TOPIC} {GROUP} ID", "dead", "off the menu", "dead"),
    (f"corgi dlq list {TOPIC} {GROUP} --id ID", "dead", "off the menu", "dead"),
    (f"corgi dlq retry {TOPIC} {GROUP} --id ID", "dead", "1 message", "ready"),
    (f"corgi dlq replay {TOPIC} {GROUP} --id ID", "dead", "1 message", "ready"),
    (f"corgi dlq drop {TOPIC} {GROUP} --id ID", "dead", "1 message", "dead"),
    ("GET /v1/job?id=ID", "succeeded", "dinner", "succeeded"),
    ("STREAM /v1/job/events?id=ID", "succeeded", "dinner", "succeeded"),
    ("DELETE /v1/job?id=ID", "waiting", "", "cancelled"),
    (f"POST /v1/jobs/cancel?job=ID&group={GROUP}", "waiting", "started", "cancelled"),
    (f"POST /v1/jobs/run-now?job=ID&group={GROUP}", "waiting", "", "ready"),
    ("DELETE /v1/timers/ID", "delayed", "", "cancelled"),
    (f"GET /v1/topics/{TOPIC}/traces?job=ID", "dead", "off the menu", "dead"),
    (f"RETRY {LETTERS}", "dead", '"resolved":1,', "ready"),
    ("GET /job?id=ID", "dead", f"topic={TOPIC}&", "dead"),
    ("GET /job/result?id=ID", "succeeded", "dinner", "succeeded"),
    ("GET /message?job=ID", "waiting", "table", WAITING),
    ("GET /message?job=ID", "dead", "off the menu", "dead"),
    ("GET /message/value?job=ID", "waiting", "dinner", WAITING),
    (f"GET /queues/jobs?topic={TOPIC}&group={GROUP}&task=ID", "waiting", f"Job of {TOPIC}", WAITING),
    (f"FORM /queues/jobs/cancel?{STEERED}", "waiting", "Cancelled the job", "cancelled"),
    (f"FORM /queues/jobs/run-now?{STEERED}", "waiting", "due now", "ready"),
    (f"FORM /scheduled/cancel?topic={TOPIC}&timer=ID", "delayed", "Cancelled", "cancelled"),
]


async def cook(message):
    if message.value == b"unicorn":
        message.reject("off the menu")
    return message.value


async def job_in(mq, table, form, state, number):
    value, key = b"unicorn" if state == "dead" else b"dinner", f"table-{number}"
    if form == "outbox":
        job_id = table.submit(value, key=key)
        await table.flush()
    else:
        job_id = (await mq.submit(TOPIC, value, key=key, delay="1h" if form == "delayed" else None)).id
    if state in ("succeeded", "dead"):
        await mq.jobs.run_now(job_id, group=GROUP)
    return job_id


async def output_of(use, job_id, site):
    verb, _, rest = use.partition(" ")
    if verb == "corgi":
        command = [sys.executable, "-m", "corgi", *rest.replace("ID", job_id).split()]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
        output = done.stdout + done.stderr
        assert done.returncode in (Exit.OK, Exit.UNFINISHED), (use, output)
        return output
    address = rest.replace("ID", quote(job_id, safe=""))
    if verb == "FORM":
        response = await submit(site.http, address)
    elif verb == "RETRY":
        response = await site.http.post(address, json={"action": "retry", "ids": [job_id]})
    else:
        response = await site.http.request(verb.replace("STREAM", "GET"), address, follow_redirects=True)
    assert response.is_success, (use, response.text)
    return html.unescape(response.text)


@pytest.mark.parametrize("form", FORMS)
async def test_id_is_accepted_everywhere(form, tmp_path, monkeypatch):
    async with embedded_site() as site:
        mq, servers = site.mq, site.running.gateway.options.servers
        monkeypatch.setenv("CORGI_CLUSTER", servers)
        await mq.topics.create(TOPIC, kind="jobs", results="1h", partitions=2)
        table = Table(servers, tmp_path)
        uses = [use for use in USES if use[1] != "delayed" or form == "delayed"]
        ids = {
            at: await job_in(mq, table, form, use[1], at)
            for at, use in enumerate(uses)
            if use[1] in ("succeeded", "dead")
        }
        await mq.run(cook, TOPIC, group=GROUP, results=True, until_idle=True)
        for at, (use, before, text, after) in enumerate(uses):
            job_id = ids.get(at) or await job_in(mq, table, form, before, at)
            assert text in await output_of(use, job_id, site), use
            assert (await mq.job(job_id).status()).state in after.split(), use
        table.engine.dispose()


@pytest.mark.parametrize("form", ["stored", "outbox"])
async def test_trace_outlasts_the_message_and_follows_a_retry(virtual_cluster, form, tmp_path):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create(TOPIC, kind="jobs", results="1h", cleanup="settled", cleanup_groups=[GROUP])
    table = Table(virtual_cluster.servers, tmp_path)
    job_id = await job_in(mq, table, form, "dead", 0)
    table.engine.dispose()
    await mq.run(cook, TOPIC, group=GROUP, results=True, until_idle=True)
    await asyncio.sleep(60)
    [trace] = await mq.trace(job_id)
    assert not trace.stored
    assert "off the menu" in trace.events[-1].text

    await mq.dead_letters(TOPIC, group=GROUP).retry()
    assert [trace.message.offset for trace in await mq.trace(job_id)] == [0, 1]
    assert (await error_of(mq.timers.cancel(job_id))).code == "timer-over"


async def test_trace_omits_the_job_that_has_taken_an_offset(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    jobs = []
    for _ in range(2):
        if jobs:
            await mq.topics.delete(TOPIC)
        await mq.topics.create(TOPIC, kind="jobs", results="1h")
        jobs.append(await mq.submit(TOPIC, b"dinner"))
    assert [len(await mq.trace(job.id)) for job in jobs] == [0, 1]


async def test_empty_search_names_deleted_messages(capsys):
    async with Broker(groups=1) as broker, corgi.connect(broker.servers) as mq:
        await mq.topics.create(TOPIC)
        assert await asyncio.to_thread(main, ["trace", TOPIC, "--key", "gone", "--cluster", broker.servers]) == 0
    assert "deleted" in capsys.readouterr().err
