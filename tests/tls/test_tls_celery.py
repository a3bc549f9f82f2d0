"""Celery's broker and result backend over TLS."""

import asyncio
from pathlib import Path

import pytest
from celery import Celery
from tls_world import tls_cluster

import corgi.contrib.celery  # noqa: F401 - registers the URLs
from corgi.contrib import jobs

pytestmark = pytest.mark.long


async def test_tasks_and_results_use_the_tls_settings_of_the_url(tmp_path: Path) -> None:
    def use(url: str) -> tuple[int, int]:
        try:
            with Celery(broker=url, backend=url, set_as_current=False) as app:
                result = app.send_task("add", [2, 3])
                app.backend.mark_as_done(result.id, 5)
                return app.control.purge(), result.get(30)
        finally:
            jobs.close_clients()

    async with tls_cluster(tmp_path, 1) as cluster:
        assert await asyncio.to_thread(use, f"corgis://{cluster.servers}/secure?ca={cluster.ca}") == (1, 5)
