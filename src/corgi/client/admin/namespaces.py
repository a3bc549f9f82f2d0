"""The check that a new namespace, such as that of the user ``shop.eu``, takes nothing from ``shop`` by accident."""

from collections.abc import Sequence

from corgi.base.auth.access import NAMESPACES, Access, Kind, Rule
from corgi.base.auth.policy import rule_of
from corgi.base.errors import CorgiError
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import ListGroups, ListGroupsReply
from corgi.wire.transaction_messages import ListTransactions, ListTransactionsReply
from corgi.wire.user_messages import ListUsers, ListUsersReply, WhoAmI, WhoAmIReply

_SHOWN_MAX = 5
_WORDS = {Kind.GROUP: ("consumer groups", "--group"), Kind.TRANSACTIONAL_ID: ("transactions", "--transactional-id")}


async def check_takeover(shell: Shell, user: str, rules: Sequence[Rule], named: Sequence[Rule]) -> None:
    """Raise "namespace-in-use" if ``rules`` would move names that are in use from another user to ``user``.

    The names that the ``named`` rules cover may move. While rules are not enforced, a name in use can be anybody's.
    """
    kinds = [rule.kind for rule in rules if rule.is_namespace]
    if "." not in user or not kinds or not (await ask_for(shell, WhoAmI(), WhoAmIReply)).enforced:
        return
    present = [rule_of(one) for one in (await ask_for(shell, ListUsers(), ListUsersReply)).rules]
    before, after, confirmed = Access(present), Access([*present, *rules]), Access(named)
    for kind in dict.fromkeys(kinds):
        outer = before.holder(kind, user)
        if outer in ("", user):
            continue
        moved = [
            name
            for name in await _in_use(shell, kind)
            if after.holder(kind, name) == user and not confirmed.may(user, NAMESPACES[kind], kind, name)
        ]
        if moved:
            (noun, flag), shown = _WORDS[kind], ", ".join(sorted(moved)[:_SHOWN_MAX])
            raise CorgiError(
                "namespace-in-use",
                f"{user!r} would take over {noun} that the user {outer!r} may be using: {shown}",
                hint=f"choose another name or, to hand them over, add: {flag} '{user}' {flag} '{user}.*'",
            )


async def _in_use(shell: Shell, kind: Kind) -> set[str]:
    if kind == Kind.GROUP:
        return {one.name for one in (await ask_for(shell, ListGroups(10_000), ListGroupsReply)).groups}
    return {one.name for one in (await ask_for(shell, ListTransactions(), ListTransactionsReply)).transactions}
