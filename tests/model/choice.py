"""The models by name, and the one that a seed runs by default."""

from model.flows.run import FlowRun
from model.jobs.run import JobRun
from model.reads.run import ReadRun
from model.streams.run import StreamRun

MODELS = {"jobs": JobRun, "streams": StreamRun, "reads": ReadRun, "flows": FlowRun}
STREAMS_EVERY = 5
READS_EVERY = 11
FLOWS_EVERY = 7


def model_of(seed):
    if not seed % STREAMS_EVERY:
        return StreamRun
    if not seed % READS_EVERY:
        return ReadRun
    return JobRun if seed % FLOWS_EVERY else FlowRun
