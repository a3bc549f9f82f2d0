"""Writing settlements on the broker's own behalf."""

from __future__ import annotations

from collections.abc import Callable

from corgi.base.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, GroupId
from corgi.broker.service.fence import Fence
from corgi.broker.service.host import ServiceHost
from corgi.state.outcomes import Outcome
from corgi.state.settled import SettledKey, Settlement, encode_settlement

SUBMIT_S = 5.0


def submit_settlement(
    host: ServiceHost,
    group: GroupId,
    key: SettledKey,
    settlement: Settlement,
    done: Callable[[Outcome], None],
    fence: Fence = None,
) -> None:
    body = encode_data([(CHECKPOINTS, int(group), encode_settlement(key, settlement, host.wall_ms()))])
    host.submit(group, CommandKind.DATA, body, done, timeout_s=SUBMIT_S, fence=fence)
