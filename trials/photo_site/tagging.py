"""The second service: a Dramatiq pipeline whose middle step fails once."""

import os
import time

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import CurrentMessage
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from ledger import record

from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

url = os.environ["SITE_BROKER"]
if url.startswith("corgi"):
    broker, backend = CorgiBroker(), CorgiBackend()
else:
    broker, backend = RedisBroker(url=url), RedisBackend(url=url)
broker.add_middleware(Results(backend=backend, store_results=True))
broker.add_middleware(CurrentMessage())
dramatiq.set_broker(broker)


@dramatiq.actor
def detect(photo):
    time.sleep(0.3)
    record("detect", photo)
    return photo


@dramatiq.actor(min_backoff=500, max_backoff=1000)
def label(photo):
    if not CurrentMessage.get_current_message().options.get("retries"):
        raise dramatiq.Retry("the model is loading")
    record("label", photo)
    return photo


@dramatiq.actor
def index(photo):
    record("index", photo)
