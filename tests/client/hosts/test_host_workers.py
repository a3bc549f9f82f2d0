"""``corgi worker`` in projects that use Django or gevent, and functions in process pools."""

import asyncio
import copy
import json
import multiprocessing
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager

import pytest
from host_programs import PROGRAMS, environment_for, output_of

import corgi
from databases.sql_servers import run_postgresql
from waiting import PATIENCE_S

pytestmark = pytest.mark.long
app = corgi.App("pools")


@app.job()
def square(number: int, job: corgi.Context) -> int:
    return number * number


def negate(number: int) -> int:
    return -number


negating = app.job()(negate)


@contextmanager
def worker(target, environment, *options):
    command = [sys.executable, "-B", "-m", "corgi", "worker", target, *options]
    with subprocess.Popen(command, cwd=PROGRAMS, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.fixture(scope="module")
def postgresql():
    with run_postgresql() as server:
        yield server


@pytest.mark.integration("postgresql")
@pytest.mark.parametrize("options", [{}, {"CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}], ids=["default", "kept"])
def test_no_job_gets_a_dropped_connection_of_django(servers, name, postgresql, options):
    url = postgresql.create_database("postgresql+psycopg")
    database = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port, **options}
    variables = {"DATABASE": json.dumps(database | {"ENGINE": "django.db.backends.postgresql"})}
    with worker("django_jobs:main", environment_for(servers, name) | variables) as process:
        outcomes = json.loads(process.communicate(timeout=PATIENCE_S)[0])
    kinds = ["plain", "orm", "step", "thread", "atomic", "handler", "plain_handler", "iterating"]
    assert outcomes == {kind: [1, 1] for kind in kinds}


def test_own_executor_replaces_djangos_connections_only_for_jobs(servers, name, tmp_path):
    outcomes = output_of("django_in_own_loop.py", servers, name, str(tmp_path / "db"))
    assert outcomes == [["own_0", "own_0", True]] * 2


def test_branches_close_their_connections_of_django(servers, name, tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE", str(tmp_path / "shop.db"))
    assert output_of("django_branches.py", servers, name) == {"used": 3, "open": 0}


def test_steps_and_branches_have_djangos_time_zone_and_language(servers, name):
    assert output_of("django_locales.py", servers, name) == [*["Asia/Tokyo de"] * 4, "UTC de"]


def test_worker_relays_djangos_outbox_to_its_own_cluster(servers, name, tmp_path):
    environment = environment_for("127.0.0.1:1", name) | {"DATABASE": str(tmp_path / "db")}
    with worker("django_outbox:app", environment, "--cluster", servers) as process, corgi.connect_sync(servers) as mq:
        assert mq.job(process.stdout.readline().strip()).result(timeout=PATIENCE_S) is None


async def test_functions_of_a_gevent_project_run_in_greenlets(servers, name):
    environment = environment_for(servers, name)
    remote = corgi.App(environment["APP"], connection=corgi.connect(servers))

    def declared() -> int: ...

    async with await remote.client():
        jobs = [await remote.job(one)(declared).submit() for one in ("coroutine", "flow", "request")]
        with worker("gevent_jobs:app", environment):
            assert await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs]) == [1, 3, 3]


async def test_plain_function_of_a_gevent_project_gets_a_client(servers, name):
    environment = environment_for(servers, name)
    async with corgi.connect(servers) as mq:
        await mq.topics.create(environment["APP"], kind="jobs", results="1h")
        job = await mq.submit(environment["APP"], b"")
        with worker("gevent_jobs:serve", environment):
            assert await job.result(PATIENCE_S) == b"True"


def test_process_pool_calls_a_function():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert [pool.submit(function, 3).result() for function in (square, negating)] == [9, -3]
    assert copy.deepcopy(square) is square
