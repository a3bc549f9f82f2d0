"""The figures of a run: verdicts, write gaps and rejoins for each kind of fault, and leadership changes."""

import statistics
from collections import defaultdict
from typing import Any, NamedTuple

from corgi.lab.chaos.conductor import Run
from corgi.lab.history.model import OK
from corgi.lab.history.pauses import fault_pauses, least_rate, partition_pauses


class KindFigures(NamedTuple):
    """The figures for one kind of fault: its count, the write gaps around it (ms), and how nodes rejoined."""

    kind: str
    times: int
    gap_ms_median: float
    gap_ms_max: float
    leadership_changes: int
    rejoin_s_max: float  # until a restarted node held all data; 0 if no node was restarted
    received_bytes_max: int  # fetched by a restarted node


def figures(run: Run) -> list[KindFigures]:
    """Return the figures by kind, alphabetically. A leadership change counts for every fault that was active."""
    pauses: dict[str, list[float]] = defaultdict(list)
    changes: dict[str, int] = defaultdict(int)
    for pause in fault_pauses(run.history):
        pauses[pause.fault.kind].append(pause.seconds * 1000)
        changes[pause.fault.kind] += sum(
            pause.fault.began <= leadership.time <= pause.fault.ended for leadership in run.history.leaderships
        )
    return [
        KindFigures(
            kind,
            len(of_kind),
            round(statistics.median(of_kind), 1),
            round(max(of_kind), 1),
            changes[kind],
            round(max((rejoin.whole_s for rejoin in run.rejoins if rejoin.kind == kind), default=0.0), 1),
            max((rejoin.received_bytes for rejoin in run.rejoins if rejoin.kind == kind), default=0),
        )
        for kind, of_kind in sorted(pauses.items())
    ]


def described(run: Run) -> dict[str, Any]:
    """Return the document that ``--output json`` prints and ``report.json`` holds."""
    history = run.history
    statuses = [send.status for send in history.sends]
    return {
        "ok": run.ok,
        "seed": run.options.seed,
        "interrupted": run.interrupted,
        "seconds": round(run.ended - run.began, 1),
        "nodes": run.options.nodes,
        "network": run.options.network_kind,
        "network_reason": run.options.network_reason,
        "cluster_init": run.options.generated,
        "operations": history.operations(),
        "publishes": {status: statuses.count(status) for status in sorted(set(statuses))},
        "acknowledged": statuses.count(OK),
        "least_rate": round(least_rate(history), 1),
        "checks": [
            {
                "name": verdict.name,
                "status": verdict.status,
                "looked_at": verdict.looked_at,
                "count": verdict.count,
                "first": [{"detail": v.detail, "time_s": round(v.time - run.began, 3)} for v in verdict.first],
            }
            for verdict in run.verdicts
        ],
        "faults": [
            {
                "kind": pause.fault.kind,
                "target": pause.fault.target,
                "began_s": round(pause.fault.began - run.began, 3),
                "ended_s": round(pause.fault.ended - run.began, 3),
                "gap_ms": round(pause.seconds * 1000, 1),
                "detail": pause.fault.detail,
            }
            for pause in fault_pauses(history)
        ],
        "rejoins": [
            {
                "kind": rejoin.kind,
                "node": rejoin.node,
                "healed_s": round(rejoin.healed - run.began, 3),
                "voting_s": round(rejoin.voting_s, 3),
                "whole_s": round(rejoin.whole_s, 3),
                "received_bytes": rejoin.received_bytes,
            }
            for rejoin in run.rejoins
        ],
        "kinds": [entry._asdict() for entry in figures(run)],
        "write_gaps_ms": {str(p): round(pause.seconds * 1000, 1) for p, pause in partition_pauses(history).items()},
        "leadership_changes": len(history.leaderships),
        "dir": str(run.options.folder),
    }
