"""Copying of users, their credentials, rules and quotas from a Corgi cluster to its standby (ADR 46).

Each round compares the two directories, so nothing is stored locally. Tokens are not copied.

Invariant: no warning or error contains a credential.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from math import inf
from operator import attrgetter
from typing import NamedTuple

from corgi.base.auth import directory as limits
from corgi.base.auth.directory import Followed, Origin, Removal, RuleRecord, UserCopy, UserRecord
from corgi.base.errors import CorgiError
from corgi.base.mirroring import handover
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.source import Source
from corgi.mirror.target import Target
from corgi.mirror.user_directory import UserDirectory
from corgi.wire.user_messages import ReadUsersReply

NAMES_SHOWN = 10
CHECK_S = 0.2


class UserPlan(NamedTuple):
    """The changes to apply in order, and descriptions of what is not copied."""

    steps: list[UserCopy]
    omissions: list[str]


async def follow_users(source: Source, target: Target, pace: Pace, warn: Callable[[str], None]) -> None:
    """Keep the target's users like the source's, until cancelled. Both logins must be administrators.

    ``warn`` receives each failure, which is then retried, and each omission once. A source that is not Corgi has no
    users to copy, so this reports it and returns.
    """
    if not isinstance(source, CorgiSource):
        warn("users cannot be copied: the source is not a Corgi cluster")
        return
    copier = UserCopier(source.users(), target.users(), warn, partial(_has_handed_over, target))
    fresh_at = -inf
    while True:
        fresh = monotonic() >= fresh_at  # a changed configuration file does not change the version
        try:
            await copier.copy(fresh=fresh)
        except CorgiError as error:
            warn(f"users cannot be copied: {error.message}")
        else:
            fresh_at = monotonic() + pace.settings_s if fresh else fresh_at
        await asyncio.sleep(pace.topics_s)


async def await_users(source: Source, target: Target, patience_s: float) -> bool:
    """Wait until a mirror has copied the source's latest users. Return False if they still differ.

    It returns True at once if no users were ever copied from the source, or if a login may not read them.
    """
    if not isinstance(source, CorgiSource):
        return True
    theirs, ours, deadline = source.users(), target.users(), monotonic() + patience_s
    while True:
        try:
            present = await ours.read(fresh=False)
            if source.history not in present.followed:
                return True
            wanted = await theirs.read(fresh=False)
            if not plan_users(source.history, wanted, present, await ours.caller()).steps:
                return True
        except CorgiError as error:
            return error.code == "permission-denied"
        if monotonic() >= deadline:
            return False
        await asyncio.sleep(CHECK_S)


class UserCopier:
    """Copies users from one directory to another. ``warn`` receives each omission once.

    ``has_handed_over`` receives the source's history before a change. If it returns True, nothing is copied.
    """

    def __init__(
        self,
        source: UserDirectory,
        target: UserDirectory,
        warn: Callable[[str], None],
        has_handed_over: Callable[[str], Awaitable[bool]] | None = None,
    ) -> None:
        self._has_handed_over = has_handed_over
        self._source = source
        self._target = target
        self._warn = warn
        self._omissions: list[str] = []
        self._equal: tuple[object, object] = (None, None)  # the last readings between which nothing was to be copied

    async def copy(self, *, fresh: bool = True) -> None:
        """Copy the current differences. Raises CorgiError."""
        present = await _read(self._target, "this cluster", fresh=fresh)
        wanted = await _read(self._source, "the source", fresh=fresh)
        if self._equal[0] is wanted and self._equal[1] is present:
            return
        if wanted == present:  # the source is this cluster
            return
        plan = plan_users(self._source.history, wanted, present, await self._target.caller())
        if plan.steps and self._has_handed_over is not None and await self._has_handed_over(self._source.history):
            return
        for text in plan.omissions:
            if text not in self._omissions:
                self._warn(text)
        self._omissions = plan.omissions
        for step in plan.steps:
            await self._target.write(step)
        if not plan.steps:
            self._equal = (wanted, present)


def plan_users(source: str, wanted: ReadUsersReply, present: ReadUsersReply, caller: str) -> UserPlan:
    """Return the changes that make the directory ``present`` follow ``wanted``, that of the history ``source``.

    Those that restrict go first. ``caller`` is the mirror's user in the target. Raises CorgiError "mirror-conflict".
    """
    followed = present.followed.get(source, Followed())
    if wanted.version < followed.version:
        raise CorgiError("mirror-conflict", "the source's node has an older version of its users than this cluster")
    theirs, ours = ({user.name: user for user in one.users} for one in (wanted, present))
    kept = {name for name, user in ours.items() if not user.follows(source)}
    kept |= ours.keys() & {caller, *present.file_users}
    removed = [name for name, user in ours.items() if user.origin and name not in theirs and name not in kept]
    copied = theirs.keys() - kept
    local = ours.keys() - copied - set(removed)

    removals = [(name, wanted.removed.get(name, Removal(0))) for name in removed]
    former = [one for one in wanted.removed.items() if one[0] not in ours and one[0] not in present.removed]
    former = former[: max(0, limits.REMOVALS_MAX - len(present.removed) - len(removals))]
    changed = [user for name, user in theirs.items() if name in copied and name in ours and _differs(user, ours[name])]
    added = [user for name, user in theirs.items() if name not in ours]

    rules = dict.fromkeys(rule for rule in wanted.rules if rule.user not in local)
    shared, dropped = set(followed.rules), set(removed)
    existing = dict.fromkeys(rule for rule in present.rules if rule.user not in dropped)
    granted = [rule for rule in rules if rule not in existing]
    revoked = [
        rule
        for rule in existing
        if rule not in rules and rule.user not in local and (rule.user in copied or rule in shared)
    ]

    origin, new = Origin(source, wanted.version), {user.name for user in added}
    steps = [UserCopy(origin, removed=some) for some in _pieces(removals + former, limits.COPIED_REMOVALS_MAX)]
    steps += [UserCopy(origin, users=some) for some in _pieces(changed, limits.COPIED_USERS_MAX)]
    steps += [UserCopy(origin, revoked=some) for some in _rule_pieces(one for one in revoked if one.allow)]
    denials = [rule for rule in granted if not rule.allow]
    steps += [UserCopy(origin, granted=some) for some in _rule_pieces(one for one in denials if one.user not in new)]
    steps += _additions(origin, added, denials)
    steps += [UserCopy(origin, granted=some) for some in _rule_pieces(one for one in granted if one.allow)]
    steps += [UserCopy(origin, revoked=some) for some in _rule_pieces(one for one in revoked if not one.allow)]
    return UserPlan(steps, list(_omissions(source, wanted, present, kept)))


async def _has_handed_over(target: Target, history: str) -> bool:
    return handover.has_handed_over(history, [info.config for info in (await target.topics()).values()])


async def _read(directory: UserDirectory, where: str, *, fresh: bool) -> ReadUsersReply:
    try:
        return await directory.read(fresh=fresh)
    except CorgiError as error:
        why = "the mirror's user must be an administrator" if error.code == "permission-denied" else error.message
        raise CorgiError(error.code, f"in {where}, {why}") from None


def _differs(wanted: UserRecord, present: UserRecord) -> bool:
    if present.origin is None or wanted.sessions_since > present.origin.version:
        return True
    settings = attrgetter("credentials", "old_credentials", "admin", "connections", "bytes_per_s")
    return bool(settings(wanted) != settings(present))


def _additions(origin: Origin, users: Sequence[UserRecord], denials: Sequence[RuleRecord]) -> Iterator[UserCopy]:
    """Yield the steps that add users, together with as many of their denying rules as fit."""
    by_user: dict[str, list[RuleRecord]] = {}
    for rule in denials:
        by_user.setdefault(rule.user, []).append(rule)
    for some in _pieces(users, limits.COPIED_USERS_MAX):
        first, *rest = _rule_pieces(rule for user in some for rule in by_user.get(user.name, ())) or [()]
        yield UserCopy(origin, users=some, granted=first)
        yield from (UserCopy(origin, granted=more) for more in rest)


def _omissions(source: str, wanted: ReadUsersReply, present: ReadUsersReply, kept: set[str]) -> Iterator[str]:
    theirs = {user.name for user in wanted.users}
    foreign = {user.name for user in present.users if user.origin and user.origin.source != source}
    copies = {user.name for user in present.users if user.origin} - foreign
    if names := (kept & (theirs | copies)) - foreign:
        yield (
            "these users are not copied, because in this cluster they are administrators, the mirror's user, or "
            f"defined in the configuration file: {_listed(names)}"
        )
    if names := foreign & theirs:
        yield (
            "these users were copied from another cluster, or before the source was restored; remove them here to "
            f"have them copied again: {_listed(names)}"
        )
    if names := set(wanted.token_users) - set(present.token_users) - kept:
        yield f"tokens are not copied; create tokens in this cluster for: {_listed(names)}"


def _listed(names: set[str]) -> str:
    more = f", and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(sorted(names)[:NAMES_SHOWN]) + more


def _rule_pieces(rules: Iterable[RuleRecord]) -> list[tuple[RuleRecord, ...]]:
    return _pieces(list(rules), limits.COPIED_RULES_MAX)


def _pieces[T](items: Sequence[T], size: int) -> list[tuple[T, ...]]:
    return [tuple(items[at : at + size]) for at in range(0, len(items), size)]
