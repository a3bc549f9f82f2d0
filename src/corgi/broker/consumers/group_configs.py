"""Storage of group settings in `__groups`.

The record under a share group's name holds only its settings. The record of a consumer group belongs to its
coordinator, which rewrites it whenever the members change. The ``consumer.*`` settings therefore have a record of their
own, in the same Paxos group (``records.settings_key``).

The write that replaces a share group's record by a consumer group's also moves the settings to
``records.share_settings_key`` (``Terms.write``). Invariant: that record exists only beside a consumer group's.
"""

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import NamedTuple

from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import OK, TIMEOUT
from corgi.base.ids import GROUPS, GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.base.support.backoff import Backoff
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.queries import SHARES, ShareRecord
from corgi.broker.consumers.records import (
    StoredShare,
    check_group_name,
    encode_record,
    roster_key,
    settings_key,
    share_settings_key,
)
from corgi.broker.service.expiring_cache import ExpiringCache
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.group_settings import (
    CONSUMER,
    MemberTiming,
    ShareSettings,
    check_combination,
    check_setting,
    settings_of,
    timing_of,
)
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import Deadline, error_number_of, failure_of, write
from corgi.core.state.commands import guard_group_at
from corgi.core.state.consumers.consumer_groups import ABSENT, encode_group
from corgi.core.state.consumers.coordinators import kept_in

REFRESH_S = 1.0  # how long settings are cached when another node hosts their Paxos group
RETRY_S = (0.05, 0.1)
RETRY_FOR_S = 10.0

_DEFAULTS = settings_of({})

StoredSettings = Mapping[str, Mapping[str, str]]  # by group, then by Kafka's key
Changes = Mapping[str, str | None]  # None restores the default


class _Cached(NamedTuple):
    versions: tuple[int, ...]  # of the records under ``_share_keys``
    settings: ShareSettings


def _share_keys(name: str) -> list[str]:
    """Return the keys that may have a group's share settings. At most one has."""
    return [name, share_settings_key(name)]


def _all_keys(name: str) -> list[str]:
    return [*_share_keys(name), settings_key(name)]


def _merged(records: Iterable[ShareRecord | None]) -> dict[str, str]:
    return {key: value for one in records if one is not None for key, value in (one.settings or {}).items()}


def _version(record: ShareRecord | None) -> int:
    return ABSENT if record is None else record.version


class GroupConfigs:
    """Reads and changes group settings, on any node."""

    def __init__(self, host: ServiceHost, queries: Queries, sleeps: Sleeps) -> None:
        self._host = host
        self._queries = queries
        self._cached: ExpiringCache[str, _Cached] = ExpiringCache(host.clock, inf)
        self._requested: ExpiringCache[str, bool] = ExpiringCache(host.clock, REFRESH_S)
        self._sleeps = sleeps

    def share_settings(self, name: str) -> ShareSettings:
        """Return a share group's settings as far as this node knows them. Call ``load`` first."""
        home = self._host.groups[self._home(name)]
        cached = self._cached.get(name)
        if not home.is_serving:
            if not self._requested.get(name):
                self._host.driver.spawn(self._query_settings(name))
        elif cached is None and name not in home.machine.consumer_groups.by_name:
            return _DEFAULTS
        elif cached is None or cached.versions != tuple(map(home.machine.consumer_groups.version, _share_keys(name))):
            return self._cache(name, list(SHARES.rows(home, _share_keys(name))))
        return _DEFAULTS if cached is None else cached.settings

    def consumer_timing(self, name: str) -> MemberTiming:
        """Return a consumer group's timing. Only for its coordinator, which hosts the record."""
        record = next(iter(SHARES.rows(self._host.groups[self._home(name)], [settings_key(name)])))
        return timing_of({} if record is None else record.settings or {}, CONSUMER)

    def load(self, name: str, then: Callable[[int], None]) -> None:
        """Call ``then`` with 0 once ``share_settings`` knows this group, or with the number of an error."""
        if self._host.groups[self._home(name)].is_serving:
            self.share_settings(name)  # cache them now, in case the Paxos group moves away
            then(OK)
            return
        loading = self._host.driver.start(error_number_of(self._query_settings(name)))
        loading.when_done(lambda loaded: then(TIMEOUT if loaded.error else loaded.result()))

    async def _query_settings(self, name: str) -> None:
        self._requested.put(name, True)
        records = await self._query(name, _share_keys(name), current=False)
        self._cache(name, [records.get(key) for key in _share_keys(name)])

    async def _query(self, name: str, keys: list[str], *, current: bool = True) -> dict[str, ShareRecord]:
        results = await self._queries.query(None, SHARES, {self._home(name): keys}, SUBMIT_TIMEOUT_S, current=current)
        results.check()
        return {row.name: row for row in results.all()}

    async def describe(self, client: ClientSession | None, names: Iterable[str]) -> tuple[int, StoredSettings]:
        """Return an error number or 0, and the settings of these groups. Raises CorgiError "overloaded"."""
        groups = list(names)
        keys: dict[GroupId, list[str]] = {}
        for name in groups:
            keys.setdefault(self._home(name), []).extend(_all_keys(name))
        results = await self._queries.query(client, SHARES, keys, SUBMIT_TIMEOUT_S)
        rows = {row.name: row for row in results.all()}
        merged = {name: _merged(map(rows.get, _all_keys(name))) for name in groups}
        return results.error, {name: settings for name, settings in merged.items() if settings}

    async def has_roster(self, name: str) -> bool:
        """Return whether members of this share group are stored. Raises the error of its Paxos group."""
        return await self._queries.query_one(SHARES, self._home(name), [roster_key(name)], SUBMIT_TIMEOUT_S) is not None

    async def configure(self, name: str, changes: Changes, *, validate_only: bool = False) -> None:
        """Apply all of the changes or none. Retries while another change gets in first."""
        check_group_name(name)
        deadline, backoff = Deadline(self._host, RETRY_FOR_S), Backoff(*RETRY_S, self._host.random.random)
        while (failure := await failure_of(self._attempt(name, changes, validate_only=validate_only))) is not None:
            if failure.code != "unsettled" or deadline.passed:
                raise failure
            await self._sleeps.sleep(backoff.next())

    async def _attempt(self, name: str, changes: Changes, *, validate_only: bool) -> None:
        home = self._home(name)
        body = self._command(name, changes, await self._query(name, _all_keys(name)))
        if body is not None and not validate_only:
            await write(self._host, home, CommandKind.DATA, body, timeout_s=SUBMIT_TIMEOUT_S, fence=Unfenced.GUARDED)

    def _command(self, name: str, changes: Changes, records: Mapping[str, ShareRecord]) -> bytes | None:
        """Return the command that stores the changes, or None if they change nothing. Raises CorgiError."""
        appends: list[tuple[TopicId, int, Buffer]] = []
        guards: list[tuple[int, bytes]] = []
        own = records.get(name)
        share_key = name if own is None or own.settings is not None else share_settings_key(name)
        for key, of_consumers in ((share_key, False), (settings_key(name), True)):
            record = records.get(key)
            before = {} if record is None else record.settings or {}
            mine = {one: value for one, value in changes.items() if one.startswith(CONSUMER) == of_consumers}
            after = self._checked({**before, **mine})
            if after == before:
                continue
            if key == share_settings_key(name):
                guards.append(guard_group_at(name, _version(own)))  # the group may be deleted meanwhile
            body = encode_record(StoredShare(after)) if after or key == name else None
            appends.append((GROUPS, int(self._home(name)), encode_group(key, body, self._host.wall_ms())))
            guards.append(guard_group_at(key, _version(record)))
        return encode_data(appends, guards) if appends else None

    def _checked(self, settings: Changes) -> dict[str, str]:
        stored = {key: check_setting(key, value) for key, value in settings.items() if value is not None}
        check_combination(stored)
        return stored

    def _cache(self, name: str, records: list[ShareRecord | None]) -> ShareSettings:
        stored = _merged(records)
        if not stored:
            self._cached.forget(name)
            return _DEFAULTS
        cached = _Cached(tuple(map(_version, records)), settings_of(stored))
        self._cached.put(name, cached)
        return cached.settings

    def _home(self, name: str) -> GroupId:
        return kept_in(name, self._host.options.groups)
