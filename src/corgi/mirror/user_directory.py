"""Reading and writing the user directory of a Corgi cluster (ADR 46). The source and the target are read alike."""

from corgi.base.auth.directory import UserCopy
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.messages import Metadata, MetadataReply
from corgi.wire.user_messages import ChangeUsersReply, CopyUsers, ReadUsers, ReadUsersReply, WhoAmI, WhoAmIReply


class UserDirectory:
    """One cluster's users. Every method raises CorgiError.

    Attributes:
        history: The name of the cluster's history, as of the last ``read``.
    """

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._last: ReadUsersReply | None = None
        self.history = ""

    async def read(self, *, fresh: bool) -> ReadUsersReply:
        """Return the users. Unless ``fresh`` is set, an unchanged version returns the previous object."""
        routing = self._shell.core.routing
        await ask_for(self._shell, Metadata((), confirm=True), MetadataReply)
        history = routing.history
        last = None if fresh or history != self.history else self._last
        reply = await ask_for(self._shell, ReadUsers(-1 if last is None else last.version), ReadUsersReply)
        routing.check_history(history)
        self._last = last if last is not None and last.version == reply.version else reply
        self.history = history
        return self._last

    async def caller(self) -> str:
        """Return the user that the client is logged in as."""
        return (await ask_for(self._shell, WhoAmI(), WhoAmIReply)).user

    async def write(self, copy: UserCopy) -> None:
        await ask_for(self._shell, CopyUsers(copy), ChangeUsersReply)
