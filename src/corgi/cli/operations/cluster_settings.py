"""``corgi cluster settings``: the settings that apply to the whole cluster."""

from typing import Annotated

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
lazy from corgi.client.transport.write_calls import write_call

Change = Annotated[str, Parameter(help="KEY=VALUE. An empty value selects the default.")]


def settings(*changes: Change, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show or change the cluster settings: default retention, the transaction timeout limit, and expiries.

    Examples:

    corgi cluster settings retention_ms=604800000

    corgi cluster settings transaction_timeout_max_ms=3600000

    corgi cluster settings offset_expiry_ms=2592000000

    JSON: {"retention_ms", "retention_bytes", "transaction_timeout_max_ms", "offset_expiry_ms",
    "transactional_id_expiry_ms"}
    """
    wanted: dict[str, str | None] = {}
    for change in changes:
        key, equals, value = change.partition("=")
        if not equals:
            raise CorgiError("invalid-argument", f"{change!r} is not KEY=VALUE", hint="see: corgi cluster settings")
        wanted[key] = value or None

    @write_call
    async def work() -> dict[str, int]:
        async with connected(cluster) as mq:
            found = await mq.nodes.settings()  # first, so that a user who may not read them changes nothing
            if wanted:
                await mq.nodes.configure(**wanted)
                found = await mq.nodes.settings()
            return found

    found = run(work())
    if output == "json":
        print_json(found)
    else:
        print_table(("SETTING", "VALUE"), list(found.items()))
    return Exit.OK
