"""The operation ``add_name``. It is a step, so that a replay sends no request and sees the same refusal."""

from functools import partial

from corgi.base.errors import CorgiError
from corgi.client.flows.replay import tries
from corgi.client.flows.replay.errors import StepError, as_final
from corgi.client.flows.replay.flow import Flow
from corgi.client.job_ids import job_name, parse_id
from corgi.client.results import names
from corgi.client.results.watch import outlast_outage
from corgi.client.value_types import ValueType


def step_of(name: str) -> str:
    """Return the name of the step that adds a name."""
    with as_final:
        return f"name {job_name(name)}"


async def add_name(flow: Flow, job_id: str | None, name: str, none_type: ValueType) -> None:
    if job_id is None:
        raise StepError("invalid-argument", "only a submitted job can have a name", hint="use submit, and not publish")
    shell = flow.updates.shell
    work = partial(outlast_outage, shell, partial(names.add_name, shell, parse_id(job_id), name))
    await tries.step(flow, step_of(name), none_type, work, tries.StepOptions(final=CorgiError))
