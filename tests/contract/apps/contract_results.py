"""Submitted jobs, and a worker that stores their results: ``python -m contract_results``."""

import asyncio

from contract_sdk import ERRORS, client, run, sending

import corgi

__all__ = ["ERRORS", "outcome", "send"]


def send(queue: str, name: str, expires_s: int | None = None, prefix: str = "results", **options: object) -> str:
    with sending():
        return client().submit(f"{prefix}.{queue}", name, expires=expires_s, **options).id


def outcome(sent: str) -> str | None:
    job = client().job(sent)
    if not job.status().ended:
        return None
    try:
        return job.result().decode()
    except corgi.JobFailed as failure:
        return "failed" if failure.state == "dead" else failure.state


if __name__ == "__main__":
    asyncio.run(run("results", results=True))
