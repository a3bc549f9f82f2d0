"""The photo site: its Celery tasks, its Django tasks and the views that start them."""

import time

from celery import Celery, chord
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from django_tasks import task
from ledger import record

application = get_wsgi_application()
app = Celery("photos")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(bind=True)
def scan(self, photo):
    record(f"scan{self.request.retries}", photo)
    if not self.request.retries:
        raise self.retry(countdown=1)
    return photo


@app.task
def resize(photo, size):
    time.sleep(0.15)
    record(size, photo)
    return size


@app.task
def publish(sizes, photo):
    record("publish" if sizes == ["small", "large"] else "wrong-sizes", photo)


@app.task
def notify(photo):
    record("notify", photo)


@app.task
def sweep():
    record("sweep", "-")


@task
def mail(photo):
    time.sleep(0.3)
    record("mail", photo)
    bill.enqueue(photo)


@task
def bill(photo):
    record("bill", photo)


def start(request, kind, photo):
    if kind == "upload":
        (scan.s(photo) | chord([resize.s("small"), resize.s("large")], publish.s(photo))).delay()
    elif kind == "notify":
        notify.apply_async([photo], countdown=3, priority=3 if settings.ON_CORGI else 6)
    elif kind == "mail":
        mail.enqueue(photo)
    else:
        import tagging

        (tagging.detect.message(photo) | tagging.label.message() | tagging.index.message()).run()
    return HttpResponse("accepted")


urlpatterns = [path("<kind>/<int:photo>", start)]
