"""The requests about a flow that anybody with its ID can make: reading its steps, and sending it a value."""

from corgi.base.errors import OK, CorgiError
from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.client.codecs import encode_sent
from corgi.client.job_ids import JobAddress
from corgi.client.journals.journal import Journal
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.values.supplements import supplement_of
from corgi.wire.flow_messages import ReadFlow, ReadFlowReply, SendValue, SendValueReply


def step_name(name: object) -> str:
    """Validate the name of a step. Raises "invalid-argument"."""
    if not (isinstance(name, str) and 0 < len(name) <= flows.NAME_CHARACTERS_MAX and name.isprintable()):
        text = f"the name of a step must be 1 to {flows.NAME_CHARACTERS_MAX} printable characters, not {name!r:.300}"
        raise CorgiError("invalid-argument", text)
    return name


def check_size(value: bytes, subject: str) -> None:
    if len(value) > flows.VALUE_BYTES_MAX:
        text = f"{subject} has {len(value)} bytes; the limit is {flows.VALUE_BYTES_MAX}"
        raise CorgiError("record-too-large", text, hint="store it elsewhere, and pass on its location")


def id_of_value(dedup_id: object) -> str:
    """Validate the deduplication ID of a sent value. Raises "invalid-argument"."""
    if not (isinstance(dedup_id, str) and 0 < len(dedup_id) <= flows.TEXT_CHARACTERS_MAX and dedup_id.isprintable()):
        text = f"dedup_id must be 1 to {flows.TEXT_CHARACTERS_MAX} printable characters, not {dedup_id!r:.100}"
        raise CorgiError("invalid-argument", text)
    return dedup_id


async def read_flow(shell: Shell, address: JobAddress, journal: Journal) -> ReadFlowReply:
    """Add the entries that a job's journal lacks, without their values, and return the last reply."""
    route = await route_of(shell, address.topic)
    while True:
        request = ReadFlow(route.topic, address.partition, journal.token, journal.count)
        reply = await ask_for(shell, request, ReadFlowReply, group=int(route.groups[address.partition]))
        if reply.flow is None:
            journal.restart(0, 0)
            return reply
        if reply.flow.born_ms != journal.born_ms or reply.flow.count < journal.count:  # it may have continued as new
            journal.restart(reply.flow.born_ms, reply.flow.life)
        for entry in reply.flow.entries if reply.flow.first == journal.count else ():
            journal.add(entry)
        if journal.count >= reply.flow.count:
            return reply


async def send_value(
    shell: Shell, address: JobAddress, name: str, value: object, dedup_id: str | None = None, type_: object = None
) -> SendValueReply:
    """Implement ``SubmittedJob.send``, for an address with a partition."""
    encoded = encode_sent(value, type_)
    check_size(encoded, f"the value for {step_name(name)!r}")
    id_ = shell.token() if dedup_id is None else id_of_value(dedup_id)
    route = await route_of(shell, address.topic)
    if address.partition >= route.partitions:
        return SendValueReply(OK)
    entry = Entry(EntryKind.SENT, name, bytes(encoded), text=id_, supplement=supplement_of(encoded))
    request = SendValue(route.topic, address.partition, address.query, entry)
    return await ask_for(shell, request, SendValueReply, group=int(route.groups[address.partition]))
