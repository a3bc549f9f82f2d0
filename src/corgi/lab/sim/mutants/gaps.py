"""Mutants of reads in partitions with gaps."""

from typing import Any

from corgi.base.ids import Offset
from corgi.core.delivery import session
from corgi.core.delivery.committed import gather_for_reader
from corgi.core.delivery.ports import AppliedLog
from corgi.core.delivery.reads import Gathered
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options


def stay_in_gap() -> tuple[object, str, Any]:
    def gather(log: AppliedLog, group: Any, offset: Offset, **options: Any) -> Gathered:
        got = gather_for_reader(log, group, offset, **options)
        return got if got.cost else got._replace(next_offset=offset)

    return session, "gather_for_reader", gather


GAP_MUTANTS = {
    "reader-stays-in-gap": Mutant(
        "a reader passes the deleted batches before an open transaction",
        (stay_in_gap,),
        ("node-failed",),
        options=Options(focus="gaps"),
    ),
}
