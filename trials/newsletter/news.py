"""The service: Celery tasks that send mail, Dramatiq actors that process bounces, a view, and the ledger."""

import os
import time
from pathlib import Path

import django
import dramatiq
from celery import Celery
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpResponse
from django.urls import path

django.setup()
app = Celery("news")
app.config_from_object("django.conf:settings", namespace="CELERY")


def record(event, key):
    with Path("ledger").open("a") as ledger:
        ledger.write(f"{event} {key} {time.time()} {os.getpid()}\n")


def entries(event, prefix):
    """Return the key, time and process of each matching ledger entry."""
    rows = (line.split() for line in Path("ledger").read_text().splitlines())
    return [(row[1], float(row[2]), int(row[3])) for row in rows if row[0] == event and row[1].startswith(prefix)]


def deliver(key, seconds=0):
    record("start", key)
    time.sleep(seconds)
    record("done", key)
    return key


send = app.task(name="news.send")(deliver)
send_late = app.task(name="news.send_late", acks_late=True, reject_on_worker_lost=True)(deliver)
send_limited = app.task(name="news.send_limited", rate_limit="2/s")(deliver)


@app.task(autoretry_for=(ConnectionError,), retry_backoff=1, retry_jitter=False, max_retries=2)
def send_flaky(key, failures):
    record("attempt", key)
    if len(entries("attempt", key)) <= failures:
        raise ConnectionError(key)
    return deliver(key)


@app.task
def digest():
    record("beat", "digest")


@dramatiq.actor(store_results=True, max_retries=2, min_backoff=500, max_backoff=1000)
def bounce(key, failures=0, seconds=0):
    record("attempt", key)
    if failures and len(entries("attempt", key)) <= failures:
        raise ConnectionError(key)
    return deliver(key, seconds)


def subscribe(request, key):
    with transaction.atomic():
        send.delay_on_commit(f"{key}-mail")
        transaction.set_rollback("rollback" in request.GET)
    bounce.send(f"{key}-bounce")
    return HttpResponse(key)


urlpatterns = [path("<key>", subscribe)]
application = get_wsgi_application()
if os.environ.get("NEWS_WARM_UP"):  # Connects in gunicorn's master, before the fork.
    send.delay("preload-mail").get(timeout=60)
    bounce.send("preload-bounce").get_result(block=True, timeout=60_000)
