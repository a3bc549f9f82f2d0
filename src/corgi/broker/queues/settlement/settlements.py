"""Writing settlements on the broker's own behalf."""

from collections.abc import Callable

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, GroupId
from corgi.base.jobs.settlements import Cause
from corgi.broker.service.fence import Fence
from corgi.broker.service.host import ServiceHost
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement, stored_form

SUBMIT_S = 5.0


def submit_settlement(
    host: ServiceHost,
    group: GroupId,
    key: SettledKey,
    settlement: Settlement,
    done: Callable[[Outcome], None],
    fence: Fence = None,
) -> None:
    body = encode_data([(CHECKPOINTS, int(group), settlement_batch(host, group, key, settlement))])
    is_purge = settlement.cause == Cause.PURGE
    host.submit(group, CommandKind.DATA, body, done, timeout_s=SUBMIT_S, frees_space=is_purge, fence=fence)


def settlement_batch(host: ServiceHost, group: GroupId, key: SettledKey, settlement: Settlement) -> bytes:
    """Return the batch for `__checkpoints`. The deadlines of ``settlement`` are in the group's elapsed time."""
    date_ms = host.wall_ms()
    level = host.groups[group].level
    if settlement.has_deadlines:
        settlement = stored_form(settlement, host.elapsed_ms(group) - date_ms)
    return encode_settlement(key, settlement, date_ms, level)
