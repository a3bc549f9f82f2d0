"""The lasting faults as kinds of a chaos run, with the checks that the cluster routes around each of them."""

import asyncio
import contextlib
import itertools
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.client.admin.health import check_health
from corgi.client.corgi import Corgi, connect
from corgi.client.tasks import start_task
from corgi.lab.chaos.faults import Kind, Victim
from corgi.lab.chaos.lasting_faults import LASTING_FAULTS, LastingFault
from corgi.lab.chaos.logs import leaderships

LASTING_S = 8.0
LATE_REPORT_S = 4.0  # more, if the fault was not reported yet. A slow disk or processor takes about 6 s
RECOVERY_S = 30.0
POLL_S = 0.5
CHANGES_MAX = 2  # of one Paxos group's leader: a takeover, and a handover to a better successor
BULK = "chaos-bulk"
BULK_PARTITIONS = 8
BULK_BYTES = 64 * KIB
BULK_PAUSE_S = 0.1


def is_reported(fault: LastingFault, node: int, findings: Sequence[Mapping[str, str]]) -> bool:
    """Return whether the findings of a health report name the node and the fault's cause."""
    if fault.cuts_off and not _names(findings, ("node-cut-off",), rf"^node {node}\b"):
        return False
    return _names(findings, fault.codes, rf"\bnode {node}\b")


def flapping_groups(node: int, changes: Iterable[tuple[int, int]]) -> list[int]:
    """Return the Paxos groups that changed leader too often, or returned to ``node``. A change is (group, leader)."""
    leaders: dict[int, list[int]] = defaultdict(list)
    for group, leader in changes:
        leaders[group].append(leader)
    return sorted(group for group, led in leaders.items() if len(led) > CHANGES_MAX or node in led[1:])


async def _hold_and_check(name: str, victim: Victim) -> str:
    """Hold a fault, and add what the cluster did wrong to ``victim.violations``."""
    fault, cluster, node = LASTING_FAULTS[name], victim.cluster, victim.node
    violations = []
    async with connect(cluster.direct) as mq:
        began = time.monotonic()
        with fault.inject(cluster, node):
            bulk = start_task(_publish_bulk(mq))
            try:
                reported_at, findings = await _watch(mq, fault, node, began + victim.hold_s)
            finally:
                bulk.cancel()
            ended = time.monotonic()
        if not is_reported(fault, node, findings):
            texts = "; ".join(finding["text"] for finding in findings) or "nothing"
            violations.append(f"the health report lacks {' or '.join(fault.codes)}. It says: {texts}")
        if not await _report_clears(mq, fault, node):
            violations.append(f"it is still reported {RECOVERY_S:.0f} s after its end")
    changes = leaderships([member.log for member in cluster.nodes])
    if groups := flapping_groups(node, [(group, leader) for group, leader, at in changes if began <= at <= ended]):
        violations.append(f"leadership flapped in Paxos groups {groups}")
    victim.violations.extend(f"{name} on node {node}: {text}" for text in violations)
    return "never reported" if reported_at is None else f"reported after {reported_at - began:.1f} s"


async def _watch(mq: Corgi, fault: LastingFault, node: int, until: float) -> tuple[float | None, list[dict[str, str]]]:
    """Poll the health report. Return when it first named the fault, and its last findings."""
    reported_at = None
    while True:
        findings = (await check_health(mq))["findings"]
        if reported_at is None and is_reported(fault, node, findings):
            reported_at = time.monotonic()
        if time.monotonic() >= until + (LATE_REPORT_S if reported_at is None else 0.0):
            return reported_at, findings
        await asyncio.sleep(POLL_S)


async def _report_clears(mq: Corgi, fault: LastingFault, node: int) -> bool:
    deadline = time.monotonic() + RECOVERY_S
    while _names((await check_health(mq))["findings"], fault.codes, rf"\bnode {node}\b"):
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True


async def _publish_bulk(mq: Corgi) -> None:
    """Publish large messages until cancelled. They fill the links, and make the nodes open segments and snapshots."""

    async def publish(partition: int) -> None:
        with contextlib.suppress(CorgiError):  # the clients' history judges the writes
            await mq.publish(BULK, bytes(BULK_BYTES), partition=partition)

    async with asyncio.TaskGroup() as tasks:
        for partition in itertools.cycle(range(BULK_PARTITIONS)):
            tasks.create_task(publish(partition))
            await asyncio.sleep(BULK_PAUSE_S)


def _names(findings: Sequence[Mapping[str, str]], codes: Sequence[str], pattern: str) -> bool:
    return any(finding["code"] in codes and re.search(pattern, finding["text"]) for finding in findings)


LASTING_KINDS: dict[str, Kind] = {
    name: Kind(name, "lasting", partial(_hold_and_check, name), fault.summary, aims_at_leader=1.0, hold_s=LASTING_S)
    for name, fault in LASTING_FAULTS.items()
}
