"""The laboratory's Django models and its functions. `VERSION=2` is the deploy that adds a second review."""

import enum
import os
import random
import uuid
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import attrs
import django
import msgspec
from django.conf import settings
from django.db import connection, models, transaction
from django.tasks import task_backends
from django.utils import timezone

import corgi

DATABASE = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": os.environ["LAB_DATABASE_PORT"]}
settings.configure(
    INSTALLED_APPS=["corgi.contrib.django", "corgi.contrib.django.stored_outbox"],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **DATABASE}},
    TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "OPTIONS": {"STORED_OUTBOX": True}}},
    TIME_ZONE="UTC",
)
django.setup()
app = corgi.App("lab", outbox=task_backends["default"].stored_outbox, concurrency=16)


class Entry(models.Model):
    """A line of the ledger."""

    kind = models.TextField()
    subject = models.TextField()
    detail = models.TextField(default="")

    class Meta:
        app_label = "lab"


def note(kind: str, subject: object, detail: object = "") -> int:
    return Entry.objects.create(kind=kind, subject=str(subject), detail=str(detail)).pk


def record(_connection: object, kind: str, subject: object, detail: object = "") -> int:
    return note(kind, subject, detail)


class Fate(enum.Enum):
    RELEASED = "released"
    HAEMOLYSED = "haemolysed"
    WITHDRAWN = "withdrawn"


class Sample(msgspec.Struct, frozen=True):
    barcode: uuid.UUID
    clinic: str
    patient: str
    drawn: datetime
    assays: int
    fate: Fate


@attrs.frozen
class Assay:
    barcode: uuid.UUID
    number: int


@dataclass
class Report:
    total: Decimal
    comments: list[str]
    drawn: datetime


class HaemolysedError(Exception):
    pass


@app.job(concurrency=8, backoff="100ms")
def measure(assay: Assay) -> Decimal:
    if random.random() < 0.03:
        raise ConnectionError("the analyser is busy")
    return Decimal("0.10") * assay.number


def inspect(sample: Sample) -> None:
    if sample.fate is Fate.HAEMOLYSED:
        raise HaemolysedError(sample.barcode)


def reserve(sample: Sample) -> None:
    note("reserved", sample.barcode)


def release(sample: Sample) -> None:
    note("returned", sample.barcode)


@app.job(key_rate="5/s")
def notify(clinic: str) -> None:
    note("notified", clinic)


@app.job()
def archive(barcode: uuid.UUID, job: corgi.Context) -> None:
    job.sync.transaction("archive", "default", record, "archived", barcode)


def publish(database: object, sample: Sample, total: Decimal) -> int:
    archive.sync.submit_in(database, sample.barcode)
    return note("reported", sample.barcode, total)


@app.job()
def process(sample: Sample, job: corgi.Context) -> Report | None:
    job.sync.transaction("accession", "default", record, "accessioned", sample.patient, sample.barcode)
    try:
        with job.sync.saga() as saga:
            saga.step("reagent", reserve, sample, undo=release)
            job.sync.sleep("centrifuge", "1s")
            job.sync.step("inspect", inspect, sample, final=HaemolysedError)
            assays = [Assay(sample.barcode, number) for number in range(sample.assays)]
            values, _ = job.sync.gather(
                lambda: job.sync.call_all("assays", measure, assays), lambda: job.sync.sleep("incubate", "2s")
            )
            comments = []
            for comment in job.sync.receive("comments", str, timeout="1h"):
                if comment == "signed":
                    break
                comments.append(comment)
    except HaemolysedError:
        return None
    if os.environ.get("VERSION") == "2" and job.sync.patched("review"):
        job.sync.transaction("review", "default", record, "reviewed", sample.barcode)
    total = sum(values, Decimal(0))
    job.sync.transaction("report", "default", publish, sample, total)
    job.sync.step("notify", lambda: notify.sync.submit(sample.clinic, unique=sample.clinic).id, returns=str)
    return Report(total, comments, sample.drawn)


@app.job()
def calibrated(day: str) -> None:
    note("calibrated", day)


@app.job(schedule="*/5 * * * * *")
def check_fridge() -> None:
    note("fridge", timezone.now())


def order(sample: Sample) -> str:
    with transaction.atomic():
        note("ordered", sample.patient, sample.barcode)
        return process.sync.submit_in(connection, sample, key=sample.patient, name=str(sample.barcode))


def create_tables() -> None:
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Entry)
