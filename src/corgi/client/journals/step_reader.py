"""The steps of one job for its successive statuses."""

from corgi.client.job_ids import JobAddress
from corgi.client.journals.journal import Journal
from corgi.client.journals.listing import JobStep, listed
from corgi.client.journals.requests import read_flow
from corgi.client.transport.shell import Shell


class StepReader:
    """Reads each entry once, and lists the steps again only if they have changed.

    Attributes:
        steps: As of the last ``refresh``, like ``is_waiting``, which says that the job is postponed or stays.
    """

    def __init__(self, shell: Shell) -> None:
        self.steps: tuple[JobStep, ...] = ()
        self.is_waiting = False
        self._shell = shell
        self._journal = Journal(b"")
        self._history = shell.core.routing.history
        self._listed: object = None

    @property
    def is_undoing(self) -> bool:
        return self._journal.is_undoing

    async def refresh(self, address: JobAddress, *, has_ended: bool) -> None:
        """Read the new entries. Raises CorgiError."""
        history = self._shell.core.routing.history  # after a restore, entries can differ
        if (address.query.token, history) != (self._journal.token, self._history):
            self._journal, self._history, self._listed = Journal(address.query.token), history, None
        journal = self._journal
        self.is_waiting = (await read_flow(self._shell, address, journal)).is_waiting
        if (version := (journal.born_ms, journal.count, has_ended)) != self._listed:
            self.steps, self._listed = listed(journal, has_ended=has_ended), version
