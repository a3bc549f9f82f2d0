"""Expiry of transactional IDs, by the leader of the Paxos group that stores their records.

An ID is forgotten once it has been idle for ``transactional_id_expiry_ms``. Some programs, such as Flink, take a new ID
for each transaction. So that the table never refuses one, the oldest are forgotten sooner when there are too many.

Invariant: only a record that is done is deleted, and only at the version that was examined.
"""

from itertools import islice

from corgi.base.ids import GroupId
from corgi.base.limits import REMEMBERED_MS
from corgi.broker.service.futures import all_done
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.shared_operations import SharedOperations
from corgi.broker.service.waits import failure_of
from corgi.broker.transactions.record_format import Phase, decode
from corgi.broker.transactions.records import Records
from corgi.core.state.atomic.transaction_records import ids_max
from corgi.core.state.metadata.cluster_settings import transactional_id_expiry_ms

EXAMINED_MAX = 200  # finished IDs at a time
SUBMIT_TIMEOUT_S = 5.0


class IdExpiry:
    """Deletes the records of transactional IDs, the least recently written first."""

    def __init__(self, host: ServiceHost, records: Records) -> None:
        self._host = host
        self._records = records
        self._deleting: SharedOperations[GroupId, None] = SharedOperations(host.driver)

    def check(self, group: PaxosGroup) -> None:
        """Start to delete the expired records of a Paxos group that this node leads."""
        if group.id not in self._deleting and self._expired(group):
            _ = self._deleting.join(group.id, self._delete, group)

    def discard(self) -> None:
        self._deleting.clear()

    async def _delete(self, group: PaxosGroup) -> None:
        while group.replica.leading and (expired := self._expired(group)):
            deletions = [
                self._host.driver.start(self._records.replace(name, version, None, SUBMIT_TIMEOUT_S))
                for name, version in expired.items()
            ]
            if await failure_of(all_done(deletions)) is not None:
                return  # the next check tries again

    def _expired(self, group: PaxosGroup) -> dict[str, int]:
        """Return the versions of the oldest records that may be deleted, by name."""
        records = group.machine.transaction_records
        now_ms = self._host.elapsed_ms(group.id)
        expiry_ms = transactional_id_expiry_ms(self._host.meta.nodes.view.settings)
        surplus = len(records.id_keys) - ids_max(group.level, records.prepared_count)
        finished = (key for key in records.id_keys if decode(records.by_key[key].body).state == Phase.DONE)
        expired: dict[str, int] = {}
        for key in islice(finished, EXAMINED_MAX):
            stored = records.by_key[key]
            idle_ms = now_ms - stored.log_time_ms
            is_surplus = len(expired) < surplus and idle_ms > REMEMBERED_MS  # until then, a commit may be repeated
            if idle_ms <= expiry_ms and not is_surplus:
                break
            expired[key[1:].decode()] = stored.version
        return expired
