"""Celery with Corgi as its broker and result backend. Start `corgi dev`, then run this file.

It starts a worker for itself, as `celery -A celery_app worker` would.
Install its requirements in the checkout: pip install ".[celery]"
"""

import subprocess
import sys
from pathlib import Path

from celery import Celery, chord

import corgi.contrib.celery  # noqa: F401 - registers corgi://

# Without a host, the URL means the cluster in CORGI_CLUSTER, or that of `corgi dev`. The path is the topic prefix.
app = Celery("celery_app", broker="corgi:///example", backend="corgi:///example")


@app.task
def square(number: int) -> int:
    return number * number


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(acks_late=True)
def charge(order: str) -> None:
    raise ValueError(f"the card for {order} was declined")


def main() -> None:
    command = [sys.executable, "-m", "celery", "-q", "-A", "celery_app", "worker", "-c", "2", "--without-mingle"]
    with subprocess.Popen([*command, "-l", "critical"], cwd=Path(__file__).parent) as worker:
        try:
            print("sum of squares:", chord([square.s(n) for n in range(10)], total.s()).delay().get(timeout=60))
            print("half a second later:", square.apply_async([12], countdown=0.5, priority=9).get(timeout=60))
            failed = charge.delay("order-7")
            print("failed:", repr(failed.get(timeout=60, propagate=False)))
            print(f"see: corgi trace example.celery --header id={failed.id}")
            print("and: corgi dlq list example.celery workers")
        finally:
            worker.terminate()


if __name__ == "__main__":
    main()
