"""The states of jobs, for the leader's own work."""

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.outcomes.holders import Holders
from corgi.broker.queues.outcomes.reports import Inquiry
from corgi.broker.queues.outcomes.sources import Readers
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.host import ServiceHost
from corgi.wire.outcome_messages import AwaitJobs, JobQuery, JobReport


async def reports_of(
    host: ServiceHost,
    led: LedPartitions,
    revocations: Revocations,
    readers: Readers,
    part: Partition,
    jobs: Sequence[JobQuery],
) -> Sequence[JobReport]:
    """Report as for ``AwaitJobs``. Jobs whose endings are not final, or do not fit, are left out. Raises CorgiError."""
    results = results_beside(host, part.group, part.log)
    if results is None:
        raise CorgiError("unsettled", "the topic of the results is missing")
    request = AwaitJobs(part.log.topic, part.log.partition, tuple(jobs))
    inquiry = Inquiry(host, readers, Holders(led, revocations, part), part, results, request)
    await inquiry.refresh()
    return inquiry.reports()
