"""Keeps a client's partitions from another thread while a handler blocks its event loop.

1. The loop's watcher sees that it has stopped and that a member's heartbeat is overdue.
2. With a client of its own, the keeper repeats that member's heartbeat. It acknowledges no new assignment.
3. The coordinator ties a member to the connection of its last heartbeat, and ends its session soon after that closes.
   So the keeper's client stays open until the member has sent a later heartbeat itself.
"""

import asyncio
import logging
import threading
from contextlib import suppress

from corgi.base.errors import CorgiError
from corgi.client.consume.loop_watcher import stand_in_for
from corgi.client.core.membership import Membership
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import GroupHeartbeatReply

logger = logging.getLogger("corgi.client")
CHECK_S = 0.02


class HeartbeatKeeper:
    """The keeper of one client's members of consumer groups on plain topics."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._thread: threading.Thread | None = None
        self._is_blocked = threading.Event()

    def check(self) -> None:
        if not self._overdue():
            return
        self._is_blocked.set()
        if not (self._thread and self._thread.is_alive()):
            self._thread = threading.Thread(target=self._run, name="corgi-stand-in", daemon=True)
            with suppress(RuntimeError):  # no thread is available; the next check tries again
                self._thread.start()

    def _overdue(self) -> list[Membership]:
        now = self._shell.precise_time()
        return [member for member in self._shell.core.memberships.all() if member.is_overdue(now)]

    def _run(self) -> None:
        try:
            asyncio.run(self._stand_in())
        except (CorgiError, OSError, RuntimeError) as error:
            logger.warning("no heartbeats can be sent while the event loop is blocked: %s", error)

    async def _stand_in(self) -> None:
        shell = stand_in_for(self._shell)
        answered_at: dict[Membership, float] = {}
        try:
            shell.core.start()
            while self._shell.loop.is_running() and (self._is_blocked.is_set() or answered_at):
                if self._is_blocked.is_set():
                    self._is_blocked.clear()
                    members = self._overdue()
                    await asyncio.gather(*[self._repeat_heartbeat(shell, member) for member in members])
                    answered_at |= dict.fromkeys(members, self._shell.precise_time())
                await asyncio.sleep(CHECK_S)
                answered_at = {member: at for member, at in answered_at.items() if not member.has_resumed(at)}
        finally:
            with suppress(CorgiError):
                await shell.close()

    async def _repeat_heartbeat(self, shell: Shell, member: Membership) -> None:
        """A failure is left to the member, which fences itself when its session ends."""
        asked_at, message = self._shell.precise_time(), member.heartbeat()
        with suppress(CorgiError):
            home = self._shell.core.routing.home(message.group)
            await ask_for(shell, message, GroupHeartbeatReply, group=home, timeout_s=member.timeout_s)
            member.kept_at = asked_at
