"""A box office: its view, and its tasks in Celery, Django and Dramatiq."""

import os
import time
from pathlib import Path

import django
import dramatiq
import sentry_sdk
from celery import Celery, chord, group
from celery_singleton import Singleton
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpResponse
from django.tasks import task
from django.urls import path
from sentry_sdk.transport import Transport


def note(step, order):
    with Path(os.environ["OFFICE_FOLDER"], f"ledger-{os.environ['OFFICE_BROKER']}").open("a") as ledger:
        ledger.write(f"{step} {order}\n")


class NoTransport(Transport):
    def capture_envelope(self, envelope):
        pass


django.setup()
sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=NoTransport, traces_sample_rate=1.0)
application = get_wsgi_application()
app = Celery("office")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.conf.singleton_backend_url = settings.REDIS


@app.task(bind=True)
def step(self, value=None, name="", order="", seconds=0.0, failures=0):
    if self.request.retries < failures:
        raise self.retry(exc=KeyError(name), countdown=0.3, max_retries=2)
    time.sleep(seconds)
    note(name, order)
    return value


late = app.task(name="late", bind=True, acks_late=True)(step.run.__func__)
single = app.task(name="single", bind=True, base=Singleton)(step.run.__func__)


@app.task(bind=True)
def spread(self, count):
    return self.replace(group(step.s(seat) for seat in range(count)))


@app.task(bind=True)
def progress(self):
    for percent in (10, 50, 90):
        self.update_state(state="PROGRESS", meta={"percent": percent})
        time.sleep(0.2)
    return 100


@app.task
def errback(request, exc, traceback):
    note("errback", f"{request.id}:{type(exc).__name__}")


@dramatiq.actor(store_results=True, max_retries=1, min_backoff=100, max_backoff=200)
def act(value=None, name="", order="", seconds=0.0):
    time.sleep(seconds)
    note(name, order)
    if value == "fail":
        raise KeyError(name)
    return value


@task
def receipt(order):
    note("receipt", order)
    return order


def buy(request, order):
    with transaction.atomic():
        receipt.enqueue(order)
        if order.endswith("7"):
            transaction.set_rollback(True)
            return HttpResponse("declined")
    seats = [late.si(1, "seat1", order, 0.1), step.si(2, "seat2", order, failures=1)]
    (late.si(0, "charge", order) | chord(seats, late.s("ticket", order))).delay()
    step.apply_async((0, "reminder", order), countdown=3)
    dramatiq.pipeline([act.message(1, "pdf", order), act.message(name="mail", order=order)]).run()
    return HttpResponse("sold")


urlpatterns = [path("buy/<order>", buy)]
