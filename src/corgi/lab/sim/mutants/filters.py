"""Mutants of the filters of consumer groups."""

from typing import Any

from corgi.broker.queues.filtering.matching import Marks
from corgi.broker.queues.partition import GroupConsumers
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Any]
FOCUS = Options(focus="filters")


def dispatch_unexamined_messages() -> Patch:
    return GroupConsumers, "examined_end", lambda self: self.part.log.end


def leave_out_the_next_message_too() -> Patch:
    unwanted = Marks.unwanted
    return Marks, "unwanted", lambda self, group: unwanted(self, group) | unwanted(self, group) << 1 & self.seen


FILTER_MUTANTS = {
    "filter-overtaken": Mutant(
        "dispatch stops at the first message that the filter has not seen",
        (dispatch_unexamined_messages,),
        ("filter-leak",),
        options=FOCUS,
    ),
    "filter-drops-neighbour": Mutant(
        "a filter settles only the messages that do not match",
        (leave_out_the_next_message_too,),
        ("filter-loss", "filter-count"),
        0.5,
        FOCUS,
    ),
}
