"""The attempts of one request to read and change a transaction record that this node may know only in a stale form."""

from corgi.base.errors import CorgiError
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import Deadline
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.record_format import TransactionState

ATTEMPTS_MAX = 50  # of one request that competes for a record


class Attempts:
    """Each attempt begins with ``read``.

    Attributes:
        current: Whether this node has seen every write from before the request.
    """

    def __init__(self, host: ServiceHost, decisions: Decisions, name: str, timeout_ms: int) -> None:
        self.current = False
        self._decisions = decisions
        self._name = name
        self._deadline = Deadline(host, timeout_s(timeout_ms))
        self._count = 0
        self._reported = False  # a remote leader has reported the record

    @property
    def remaining_s(self) -> float:
        return self._deadline.remaining_s

    async def read(self) -> TransactionState | None:
        """Return the record as this node knows it. Raises CorgiError once the time or the attempts are used up."""
        records = self._decisions.records
        while True:
            self._count += 1
            if self._deadline.passed:
                raise CorgiError("timeout")
            if self._count > ATTEMPTS_MAX:
                raise CorgiError("unsettled", "too many concurrent writes to the same transaction")
            if records.is_local(self._name) or (self._reported and records.cached(self._name)):
                return self._decisions.get(self._name)
            await self.refresh()

    async def refresh(self) -> None:
        """Wait until this node has seen every earlier write."""
        records = self._decisions.records
        await records.confirm(self._name, self.remaining_s)
        self.current = True
        self._reported = not records.is_local(self._name)

    async def refuse_or_refresh(self, error: CorgiError) -> None:
        """Raise ``error`` if this node's view is current. Otherwise refresh the view for another attempt."""
        if self.current:
            raise error
        await self.refresh()
