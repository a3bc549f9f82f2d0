"""Dramatiq on Corgi.

Start `corgi dev`. In this folder, run `dramatiq dramatiq_app`, and then `python dramatiq_app.py`.
"""

import dramatiq
from dramatiq.results import Results

from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

broker = CorgiBroker()  # the cluster in CORGI_CLUSTER, or that of corgi dev
broker.add_middleware(Results(backend=CorgiBackend()))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True, max_retries=1, min_backoff=10, max_backoff=10)
def divide(a: int, b: int) -> float:
    return a / b


if __name__ == "__main__":
    message = divide.send_with_options(args=(6, 3), delay=100, broker_priority=5)
    print(message.get_result(block=True, timeout=60_000))
