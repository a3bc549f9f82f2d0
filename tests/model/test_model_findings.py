"""Programs with which the job model has found a fault."""

import pytest

from model.jobs.administration import Alter, Configure
from model.jobs.consuming import Poll, StartWorker, StopWorker
from model.jobs.publishing import Publish, PublishMany
from model.jobs.run import JobRun
from model.jobs.steering import Cancel, Purge, Reopen
from model.steps import During, Fault, Wait

pytestmark = pytest.mark.long


@pytest.mark.parametrize("limit", [2, None])
def test_deleted_running_job_counts_for_its_key_after_a_restart(limit):
    JobRun.check(
        Publish(job=1, expires=True),
        Configure(limit="key_concurrency", value=2),
        StartWorker(worker=2),
        Purge(),
        Configure(limit="key_concurrency", value=limit),
        PublishMany(first=3, keys="aa"),
        Wait(),
        Fault(kind="kill"),
        features=["cleanup"],
    )


def test_lease_of_cancelled_job_in_object_storage_survives_a_restart():
    JobRun.check(
        Publish(job=1),
        Publish(job=4, expires=True),
        PublishMany(first=5, keys="cacc-b--cbca"),
        Cancel(job=7),
        Fault(kind="isolate"),
        Cancel(job=15),
        Poll(limit=5),
        Poll(),
        Cancel(job=6),
        PublishMany(first=29),
        Cancel(job=1),
        Wait(),
        During(step=Poll(limit=2), fault=Fault(kind="snapshot")),
        seed=109,
        features=["keyless", "objects"],
        partitions=3,
    )


def test_length_limit_applies_to_reopened_jobs():
    JobRun.check(
        Configure(limit="key_concurrency", value=2),
        PublishMany(first=1, keys="aa"),
        Publish(job=3, key="b", expires=True),
        Alter(setting="queue_messages_max", value=1),
        Wait(),
        Reopen(job=1),
    )


def test_length_limit_applies_to_returned_jobs():
    JobRun.check(
        StartWorker(worker=1),
        Publish(job=2),
        Publish(job=3, expires=True),
        Alter(setting="queue_messages_max", value=1),
        Wait(),
        StopWorker(worker=1),
    )
