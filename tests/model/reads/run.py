"""The client of a program on a partition with gaps."""

from functools import partial

from corgi.client.publish.transactions import Identity, TwoPhases
from model.reads.rules import GROUP, TOPIC, ReadModel
from model.reads.steps import STEPS
from model.runs import Run
from model.states import Mismatch
from model.steps import Fault

SETTINGS = {
    "settled": {"queues": True, "cleanup_groups": [GROUP], "min_compaction_lag_ms": 0},
    "compact": {"min_cleanable_dirty_ratio": 0},
    "delete": {},
}


class ReadRun(Run):
    model = ReadModel
    features = ("settled", "compacted")
    step_kinds = (Fault, *STEPS)

    async def set_up(self):
        self.offsets = {}  # by message
        self.phases = TwoPhases(self.mq._shell)
        self.producer = Identity("producer")
        cleanup = next(iter(self.states)).cleanup
        settings = SETTINGS[cleanup]
        if "objects" in self.program.features and cleanup == "delete":
            settings = {"local_retention_ms": 1_000}
        await self.mq.topics.create(TOPIC, partitions=1, cleanup=cleanup, **settings)

    async def look(self, *, thorough):
        stored = [int(message.value) async for message in self.mq.replay(TOPIC, read="uncommitted")]
        return partial(_compare, stored)


def _compare(stored, state):
    """An uncommitted read also has the messages from the open transaction on."""
    undecided = list(state.log)[len(state.decided()) :]
    for number in (*state.required(), *undecided):
        if number not in stored and not state.log[number].is_trimmed:
            raise Mismatch("an uncommitted read skips a message", number)
    for number in stored:
        if state.log[number].is_trimmed:
            raise Mismatch("an uncommitted read has a trimmed message", number)
