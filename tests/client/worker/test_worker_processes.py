"""`corgi worker` with real processes. The tests wait for events, and never for a time."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from address_support import temporary_address

import corgi
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "operations" / "workers.md"
EXECUTE = "import os, signal, sys; signal.signal(signal.SIGHUP, signal.SIG_DFL); os.execv(sys.argv[1], sys.argv[1:])"
WITH_HANGUP = (sys.executable, "-c", EXECUTE)  # the tests may run under nohup
APPLICATION = """
import asyncio, atexit, ctypes, logging, os, signal, subprocess, sys, threading

TOPIC = os.environ["TOPIC"]
log = logging.getLogger("app")

def plain(mq):
    def handle(job):
        log.info("working")
        threading.Event().wait()

    atexit.register(log.info, "finalized", extra={"order": 7})
    try:
        mq.run(handle, TOPIC, group="workers")
    finally:
        log.info("cleaned up")

async def offloads(mq):
    async def handle(job):
        await asyncio.to_thread(lambda: (log.info("working"), threading.Event().wait()))

    atexit.register(log.info, "finalized", extra={"order": 7})
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, log.info, "cleaned up")
    await mq.run(handle, TOPIC, group="workers")

async def books(mq):
    import sqlalchemy
    from corgi.contrib.sqlalchemy import Database

    def handle(connection, messages):
        log.info("working")
        threading.Event().wait()

    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.StaticPool)
    await Database(engine).run(mq, handle, TOPIC, group="workers", start="earliest")

async def leaves_a_thread(mq):
    import __main__
    __main__.EXIT_S = 0.5
    threading.Thread(target=threading.Event().wait, name="uploader").start()
    await offloads(mq)

async def holds_the_gil(mq):
    helper = subprocess.Popen([sys.executable, "-Sc", "import signal; signal.pause()"])
    print(helper.pid)
    while True:
        ctypes.PyDLL(None).pause()

async def blocks(mq):
    threading.Event().wait()

async def echoes(mq):
    await mq.run(lambda job: print(job.value.decode(), flush=True) or job.value, TOPIC, group="workers", results=True)

async def fails_once(mq):
    async def handle(job):
        started.set()
        await asyncio.sleep(0.1)

    async def fail():
        await started.wait()
        raise ValueError("no database")

    started = asyncio.Event()
    if not os.path.exists("failed"):
        open("failed", "w").close()
        await asyncio.gather(mq.run(handle, TOPIC, group="workers"), fail())
    await mq.run(print, TOPIC, group="workers", until_idle=True)
"""


class Worker:
    """The command, with its JSON log in a file."""

    def __init__(self, folder, words, topic):
        self._log = folder / "log"
        environment = os.environ | {"TOPIC": topic}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(words, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=log)

    def log(self):
        return self._log.read_text()

    def events(self, name):
        records = [json.loads(line) for line in self.log().split("\n")[:-1] if line.startswith("{")]
        return [record for record in records if name in (record["event"], record.get("message"))]

    def wait_for(self, name, count=1):
        eventually_sync(lambda: len(self.events(name)) >= count, self.log)
        return self.events(name)[count - 1]

    def probe(self, path):
        with closing(HTTPConnection(self.wait_for("listening")["address"], timeout=PATIENCE_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, json.load(response)

    def output(self):
        """Return stdout once every process that shares it has ended."""
        return self.process.communicate(timeout=PATIENCE_S)[0]

    def stop(self):
        self.process.terminate()
        self.output()
        assert self.process.returncode == 0, self.log()


@pytest.fixture
def client(servers):
    with corgi.connect_sync(servers, request_timeout=PATIENCE_S, publish_timeout=PATIENCE_S) as mq:
        yield mq


@pytest.fixture
def start(tmp_path, servers, name):
    def start(function, *options, cluster=servers, prefix=()):
        words = [*prefix, sys.executable, "-m", "corgi", "worker", function, "--cluster", cluster]
        worker = Worker(tmp_path, [*words, "--log-format", "json", "--health", "127.0.0.1:0", *options], name)
        stack.enter_context(worker.process)
        stack.callback(worker.process.kill)
        return worker

    (tmp_path / "app.py").write_text(APPLICATION)
    with ExitStack() as stack:
        yield start


def test_program_of_the_guide_replaces_a_killed_process(start, client, tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "workers.py").write_text(re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1])
    worker = start("shop.workers:serve", "--log-jobs")
    os.kill(worker.wait_for("connected")["pid"], signal.SIGKILL)
    assert worker.wait_for("process-ended")["signal"] == signal.SIGKILL
    client.topics.create("resize", kind="tasks")
    client.topics.create("orders")
    assert client.submit("resize", b"image").result(timeout=PATIENCE_S) == b"5 bytes"
    assert worker.wait_for("job-ended")["outcome"] == "done"
    eventually_sync(lambda: worker.probe("/readyz")[0] == 200, worker.log)
    worker.stop()


@pytest.mark.parametrize("function", ["app:plain", "app:offloads"])
def test_stop_returns_the_job_of_a_thread_that_never_ends(start, client, name, function):
    client.topics.create(name, queues=True)
    client.publish(name, b"", key="k")
    worker = start(function, "--grace", "0s", "--slow-after", "1ms")
    worker.wait_for("working")
    assert worker.wait_for("job-slow")["key"] == "k"
    worker.stop()
    assert worker.events("cleaned up")
    assert worker.events("finalized")[0]["order"] == 7
    with client.receiver(name, group="workers") as receiver:
        assert [job.attempt for job in receiver.receive(timeout=PATIENCE_S)] == [1]


@pytest.mark.parametrize("target", ["command", "child"])
def test_sigterm_stops_the_process_and_calls_a_handler_from_the_import(start, client, name, tmp_path, target):
    handler = "lambda *_: (log.info('signalled'), __import__('sys').exit(3))"
    (tmp_path / "app.py").write_text(APPLICATION + f"signal.signal(signal.SIGTERM, {handler})")
    client.topics.create(name, queues=True)
    client.publish(name, b"", key="k")
    worker = start("app:plain", "--grace", "0s")
    worker.wait_for("working")
    os.kill(worker.wait_for("connected")["pid"] if target == "child" else worker.process.pid, signal.SIGTERM)
    worker.wait_for("cleaned up")
    assert len(worker.events("signalled")) == 1
    assert not worker.events("function-failed")


def test_stop_abandons_a_database_handler(start, client, name):
    client.topics.create(name, partitions=1)
    client.publish(name, b"")
    worker = start("app:books", "--grace", "0s")
    worker.wait_for("working")
    worker.stop()
    assert not worker.events("exit-forced")


def test_forced_exit_names_the_threads(start, client, name):
    client.topics.create(name, queues=True)
    client.publish(name, b"", key="k")
    worker = start("app:leaves_a_thread", "--grace", "0s")
    worker.wait_for("working")
    worker.process.terminate()
    worker.output()
    assert worker.process.returncode == 1
    assert "uploader" in worker.wait_for("exit-forced")["threads"]


def test_replacement_reads_the_profile_again(start, client, name, servers, tmp_path):
    client.topics.create(name, queues=True)
    profile = tmp_path / "profile.toml"
    profile.write_text(f'servers = "{servers}"')
    worker = start("app:plain", "--profile", str(profile), prefix=WITH_HANGUP)
    process = worker.wait_for("connected")["pid"]
    profile.write_text("broken")
    os.kill(process, signal.SIGKILL)
    assert worker.wait_for("start-failed")["code"] == "invalid-configuration"
    worker.process.send_signal(signal.SIGHUP)
    assert worker.wait_for("stopped")["exit_code"] == 0


@pytest.mark.campaign
async def test_replacement_connects_after_all_configured_addresses_are_gone(start, real_mq, name, servers):
    await real_mq.topics.create(name, kind="jobs", results="1h")
    async with temporary_address(servers) as removed:
        worker = start("app:echoes", cluster=removed)
        process = (await asyncio.to_thread(worker.wait_for, "connected"))["pid"]
    await (await real_mq.submit(name, b"first")).result(timeout=PATIENCE_S)
    os.kill(process, signal.SIGKILL)
    await (await real_mq.submit(name, b"second")).result(timeout=PATIENCE_S)
    worker.process.terminate()
    assert await asyncio.to_thread(worker.output) == b"first\nsecond\n"


def test_failed_function_lets_its_jobs_finish_and_is_restarted(start, client, name):
    client.topics.create(name, queues=True)
    client.publish(name, b"", key="k")
    worker = start("app:fails_once")
    assert worker.output() == b"", "the job was delivered again"
    assert worker.process.returncode == 0
    assert "no database" in worker.wait_for("function-failed")["traceback"]
    assert [one["exit_code"] for one in worker.events("process-ended")] == [1, 0]


def test_no_process_outlives_a_killed_supervisor(start):
    worker = start("app:holds_the_gil")
    assert worker.process.stdout.readline()
    worker.process.kill()
    worker.output()


def test_stuck_process_fails_the_probe_and_ends_at_a_second_signal(start):
    def has_ended():
        worker.process.terminate()
        return worker.process.poll() is not None

    worker = start("app:blocks", "--stuck-after", "1s", "--grace", "1h")
    worker.wait_for("connected")
    eventually_sync(lambda: worker.probe("/livez")[0] == 503, worker.log)
    eventually_sync(has_ended, worker.log)
    worker.output()
    assert worker.events("stopped")[0]["exit_code"] == 143


def test_absent_cluster_fails_only_the_readiness_probe(start):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(PATIENCE_S)
        worker = start("app:plain", cluster=f"127.0.0.1:{silent.getsockname()[1]}")
        for _ in range(3):
            silent.accept()[0].close()
        assert [worker.probe(path)[0] for path in ("/livez", "/readyz", "/other")] == [200, 503, 404]
        worker.stop()
    assert len(worker.events("process-started")) == 1


def test_import_error_ends_the_command(start, tmp_path):
    (tmp_path / "broken.py").write_text("import no_such_library")
    worker = start("broken:serve")
    worker.output()
    assert worker.process.returncode == 2
    assert "error: cannot import 'broken': ModuleNotFoundError: No module named 'no_such_library'" in worker.log()


@pytest.mark.integration("user-namespaces")
def test_process_1_stops_gracefully(start, client, name):
    from tests.deploy.pod_sandbox import child_of

    client.topics.create(name, queues=True)
    worker = start("app:plain", prefix=("unshare", "--map-root-user", "--pid", "--fork", "--kill-child"))
    worker.wait_for("run-started")
    os.kill(child_of(worker.process.pid), signal.SIGTERM)
    worker.output()
    assert worker.process.returncode == 0
    assert worker.events("cleaned up")
