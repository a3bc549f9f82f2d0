"""The division of job state into requests."""

from collections.abc import Iterator

from corgi.base.limits import MIB
from corgi.base.mirroring import job_state, mirrors
from corgi.base.mirroring.job_state import Item
from corgi.mirror.job_partition import JobPartition

REQUEST_BYTES = 1 * MIB  # unless one item has more


def in_requests(items: dict[JobPartition, list[Item]]) -> Iterator[list[tuple[JobPartition, list[Item], bool]]]:
    """Divide the items into requests with one entry per partition. Each entry says whether it is the last."""
    request: list[tuple[JobPartition, list[Item], bool]] = []
    size = weight = 0
    for one, waiting in items.items():
        some: list[Item] = []
        for item in waiting:
            size, weight = size + job_state.size(item), weight + job_state.weight(item)
            if (request or some) and (size > REQUEST_BYTES or weight > job_state.WEIGHT_MAX):
                yield [*request, (one, some, False)] if some else request
                request, some, size, weight = [], [], job_state.size(item), job_state.weight(item)
                if one.round is None:
                    break
            some.append(item)
        if one.round is not None:
            request.append((one, some, True))
        if len(request) == mirrors.ENTRIES_MAX - 1:
            yield request
            request, size, weight = [], 0, 0
    if request:
        yield request
