"""The stored rosters of share groups, from which a new coordinator knows that a group still has members.

Members keep fetching while their coordinator changes, and rejoin only at their next heartbeat. Until then, their group
must not be deleted, nor be reset through Kafka's API. A roster has only digests of member ids, and is deleted with the
last of them.

Invariant: a join succeeds only once the member is in the stored roster.
"""

from hashlib import blake2b

from corgi.broker.consumers.group_configs import GroupConfigs
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.records import StoredRoster, encode_record, roster_key
from corgi.broker.consumers.terms import Records, Term, Terms
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.shared_operations import SharedOperations
from corgi.broker.service.waits import failure_of

DIGEST_BYTES = 8


def _digest(member: str) -> bytes:
    return blake2b(member.encode(), digest_size=DIGEST_BYTES).digest()


class _Roster:
    __slots__ = ("awaited", "began_at", "members", "name", "saved", "term")

    def __init__(self, name: str, term: Term, began_at: float) -> None:
        self.name = name
        self.term = term
        self.began_at = began_at
        self.members: set[bytes] = set()
        self.awaited: set[bytes] = set()  # members from earlier terms that have not rejoined
        self.saved: frozenset[bytes] | None = frozenset()  # None if the record must be written in any case


class ShareRosters:
    """The rosters of the share groups that this node coordinates."""

    def __init__(self, host: ServiceHost, terms: Terms, configs: GroupConfigs) -> None:
        self._host = host
        self._terms = terms
        self._configs = configs
        self._rosters: dict[str, _Roster] = {}
        self._writes: SharedOperations[_Roster, None] = SharedOperations(host.driver)

    def __bool__(self) -> bool:
        return bool(self._rosters)

    def size(self, name: str) -> int:
        """Return the number of a group's members, including those that have not rejoined yet."""
        roster = self._rosters.get(name)
        return 0 if roster is None else len(roster.members)

    def has(self, name: str, member: str) -> bool:
        roster = self._rosters.get(name)
        return roster is not None and _digest(member) in roster.members

    def awaits_members(self, name: str) -> bool:
        """Return whether members of an earlier coordinator have neither rejoined nor expired."""
        roster = self._rosters.get(name)
        return roster is not None and bool(roster.awaited)

    def add(self, term: Term, name: str, member: str) -> None:
        roster = self._rosters.setdefault(name, _Roster(name, term, self._host.clock.now()))
        roster.members.add(_digest(member))
        roster.awaited.discard(_digest(member))

    def remove(self, name: str, member: str) -> None:
        if (roster := self._rosters.get(name)) is not None:
            roster.members.discard(_digest(member))
            roster.awaited.discard(_digest(member))

    async def save(self, name: str) -> None:
        """Wait until the changes so far are stored. Raises the error of the write, which ``advance`` repeats."""
        roster = self._rosters.get(name)
        if roster is None:
            return
        if roster in self._writes:
            await failure_of(self._writes[roster])  # it may have begun before the last change
        await self._writes.join(roster, self._write, roster)

    def load(self, term: Term, records: Records) -> None:
        """Restart the session timeouts of the stored members, when a term begins."""
        for stored in records.values():
            if isinstance(stored, StoredRoster):
                roster = self._rosters[stored.group] = _Roster(stored.group, term, self._host.clock.now())
                roster.members.update(stored.members)
                roster.awaited.update(stored.members)
                roster.saved = frozenset(stored.members) or None  # a restore leaves an empty record

    def drop(self, term: Term) -> None:
        self._rosters = {name: roster for name, roster in self._rosters.items() if roster.term is not term}

    def advance(self, now: float) -> None:
        """Expire the members that have not rejoined, and write the rosters that have changed."""
        for roster in list(self._rosters.values()):
            session_s = self._configs.share_settings(roster.name).timing.session_ms / 1000
            if now - roster.began_at > session_s:
                roster.members -= roster.awaited
                roster.awaited.clear()
            if self._needs_write(roster) or not roster.members:
                _ = self._writes.join(roster, self._write, roster)

    def _needs_write(self, roster: _Roster) -> bool:
        return frozenset(roster.members) != roster.saved

    async def _write(self, roster: _Roster) -> None:
        term, key = roster.term, roster_key(roster.name)
        if (refusal := term.refusal()) is not None:
            raise refusal
        if self._needs_write(roster):
            members = frozenset(roster.members)
            body = encode_record(StoredRoster(roster.name, tuple(sorted(members)))) if members else None
            roster.saved = None  # a write that fails may still be applied
            version = self._terms.version(term, key)
            with self._host.driver.only_while(term.refusal):
                await self._terms.write(term, key, body, version, SUBMIT_TIMEOUT_S, frees_space=body is None)
            roster.saved = members
        if not roster.members and not roster.saved and self._rosters.get(roster.name) is roster:
            del self._rosters[roster.name]
