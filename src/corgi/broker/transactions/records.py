"""The records of transactional names as this node knows them: applied here, or told by their Paxos group's leader.

Either may be behind. That does no harm, since a write names the version that it replaces.

Invariant: behind ``confirm``, and behind a write that was stored or lost against another, what is read is not older.
"""

from __future__ import annotations

from collections.abc import Callable
from zlib import crc32

from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import UNSETTLED
from corgi.base.ids import TRANSACTIONS, GroupId, Offset
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.questions import Questions
from corgi.broker.service.recent import Recent
from corgi.broker.transactions.decided import key_of
from corgi.broker.transactions.questions import RECORD
from corgi.state.commands import guard_record_at
from corgi.state.outcomes import Outcome
from corgi.state.transaction_records import ABSENT, StoredRecord, encode_record

TOLD_S = 30.0  # for which what a leader told is kept
NO_RECORD = StoredRecord(Offset(ABSENT), 0, b"")

Then = Callable[[int, str], None]  # error number, 0: done; what it says


class Records:
    """Reads and replaces them, on any node."""

    def __init__(self, host: ServiceHost, questions: Questions) -> None:
        self._host = host
        self._questions = questions
        self._told: Recent[str, StoredRecord] = Recent(host.clock, TOLD_S)

    def home(self, name: str) -> GroupId:
        """The Paxos group of a name's record."""
        return GroupId(crc32(name.encode()) % self._host.options.groups)

    def held(self, name: str) -> bool:
        """Whether that group lies on this node."""
        return self._host.groups[self.home(name)].held

    def told(self, name: str) -> bool:
        """Whether something is kept of what its leader told."""
        return self._told.get(name) is not None

    def get(self, name: str) -> StoredRecord:
        """The newest that is known here, or NO_RECORD."""
        home = self._host.groups[self.home(name)]
        applied = home.machine.transaction_records.by_key.get(key_of(name)) if home.held else None
        return max(applied or NO_RECORD, self._told.get(name) or NO_RECORD)

    def now_ms(self, name: str) -> int:
        """The time by which a transaction of this name begins: not before its group's log time, as far as known."""
        home = self._host.groups[self.home(name)]
        return max(home.machine.log_time_ms if home.held else self.get(name).log_time_ms, self._host.wall_ms())

    def confirm(self, name: str, patience_s: float, then: Then) -> None:
        """Call ``then`` when ``get`` tells all that was written before now."""
        before = self._told.get(name)

        def told(error: int, found: StoredRecord | None) -> None:
            if not error:
                if self._told.get(name) is before:  # else something later may have overtaken this answer
                    self._told.forget(name)
                self._keep(name, found or NO_RECORD)
            then(error, "")

        def passed(outcome: Outcome) -> None:
            if outcome.error or self.held(name):
                then(outcome.error, outcome.detail)
            else:
                self.confirm(name, patience_s, then)

        if self.held(name):
            self._host.submit(self.home(name), CommandKind.BARRIER, b"", passed, timeout_s=patience_s)
        else:
            self._questions.ask_one(RECORD, self.home(name), key_of(name), patience_s, told)

    def replace(self, name: str, version: int, body: bytes | None, patience_s: float, then: Then) -> None:
        """Write over this version; None ends the record. "unsettled": somebody else did before."""

        def written(outcome: Outcome) -> None:
            if not self.held(name):
                if outcome.error == UNSETTLED:
                    self.confirm(name, patience_s, lambda error, text: then(error or UNSETTLED, text))
                    return
                if not outcome.error and body is not None:
                    self._keep(name, StoredRecord(outcome.appends[0].base_offset, outcome.timestamp_ms, body))
            then(outcome.error, outcome.detail)

        home, key = self.home(name), key_of(name)
        batch = encode_record(key, body, self._host.wall_ms())
        command = encode_data([(TRANSACTIONS, int(home), batch)], [guard_record_at(key, version)])
        self._host.submit(home, CommandKind.DATA, command, written, timeout_s=patience_s, makes_room=True)

    def _keep(self, name: str, found: StoredRecord) -> None:
        self._told.put(name, max(found, self._told.get(name) or NO_RECORD))
