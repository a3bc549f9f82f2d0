"""Airflow's CeleryExecutor on Corgi, with only the settings of the Celery guide."""

import json
import re
import urllib.request
from contextlib import suppress

import pytest
from first_examples import DEFAULT_ADDRESS, blocks, commands
from install_support import Installation

import corgi
from corgi.server.ports import reserve_free
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.campaign, pytest.mark.integration("git", "package-index")]

PAGE = "docs/guides/celery.md"
AIRFLOW = ("apache-airflow==3.3.2", "apache-airflow-providers-celery")
DAG = """
from datetime import datetime

from airflow.sdk import dag, task

@dag(schedule="@once", start_date=datetime(2020, 1, 1), is_paused_upon_creation=False)
def shop():
    @task
    def count():
        return 2

    @task
    def report(items):
        with open(RESULT, "w") as file:
            file.write(f"{items} items")

    report(count())

shop()
"""


def test_airflow_runs_a_dag(installation: Installation, corgi_embedded) -> None:
    [(_, _, _, *constraints)] = commands(blocks(PAGE, "text", "### Airflow")[0])
    client = installation.sources.requirement("corgi-client", "wheel", "celery")
    installation.uv_install(*AIRFLOW, client, *constraints, index=True)

    settings = DEFAULT_ADDRESS.sub(corgi_embedded.servers, blocks(PAGE, "sh", "### Airflow")[0])
    installation.variables |= dict(re.findall(r"export (\w+)=(\S+)", settings))
    reserved = reserve_free(1)
    [port] = reserved.ports
    installation.variables |= {
        "AIRFLOW_HOME": str(installation.folder),
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{port}",
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
    }
    result = installation.folder / "result"
    installation.write("dags/shop.py", f"RESULT = {str(result)!r}\n{DAG}")
    installation.run("airflow", "db", "migrate")
    installation.run("airflow", "dags", "reserialize")

    def api_responds() -> bool:
        with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v2/version", timeout=PATIENCE_S):
            return True
        return False

    reserved.release()
    with installation.start("airflow", "api-server", "--host", "127.0.0.1", "--port", str(port)):
        eventually_sync(api_responds)
        with (
            installation.start("airflow", "celery", "worker", "--concurrency", "1", "--skip-serve-logs"),
            installation.start("airflow", "scheduler", "--skip-serve-logs") as scheduler,
            corgi.connect_sync(corgi_embedded.servers) as mq,
        ):
            assert "state=success" in scheduler.wait_for_line("DagRun Finished")
            assert result.read_text() == "2 items"

            def successes() -> int:
                return sum(json.loads(one.value)["status"] == "SUCCESS" for one in mq.replay("airflow-results"))

            eventually_sync(lambda: successes() == 2)
            assert len(list(mq.replay("airflow.default"))) == 2
