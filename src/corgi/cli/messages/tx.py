"""``corgi tx``: list open transactions, and settle prepared messages whose producer is gone."""

from typing import Annotated

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.client.publish.prepared import OpenTransaction

app = App(
    name="tx",
    help="List open transactions; commit or roll back prepared messages.",
    help_epilogue="""Examples:

corgi tx list

corgi tx settle 5f0c8e --commit""",
    help_format="plaintext",
)
NAME_SHOWN = 32


@app.command(name="list", help_epilogue="")
def list_(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List open transactions and prepared messages.

    Example: corgi tx list -o json

    JSON: [{"name", "state", "age_ms", "life_ms", "partitions": [{"topic",
    "partition"}], "id"}]. The state is open, committing, aborting or prepared.
    For a prepared message, name is the producer and id identifies the message.
    """

    async def work() -> tuple[list[OpenTransaction], dict[int, str]]:
        async with connected(cluster) as mq:
            return await mq.transactions(), {topic.id: topic.name for topic in await mq.topics.list()}

    found, names = run(work())
    if output == "json":
        print_json(
            [
                {
                    "name": one.name,
                    "state": one.state,
                    "age_ms": one.age_ms,
                    "life_ms": one.life_ms,
                    "partitions": [{"topic": names.get(t, str(t)), "partition": p} for t, p in one.partitions],
                    "id": one.id,
                }
                for one in found
            ]
        )
    elif found:
        rows = [
            (
                one.id or one.name[:NAME_SHOWN],
                one.state,
                f"{one.age_ms / 1000:.0f} s",
                ", ".join(f"{names.get(t, str(t))}/{p}" for t, p in one.partitions[:4]),
                one.name[:NAME_SHOWN] if one.id else "",
            )
            for one in found
        ]
        print_table(("transaction", "state", ">age", "partitions", "producer"), rows)
    else:
        say("there are no open transactions or prepared messages")
    return Exit.OK


@app.command(help_epilogue="")
def settle(
    id_: Annotated[str, Parameter(name="id")],
    /,
    *,
    commit: Annotated[bool, Parameter(negative="--rollback")],
    cluster: ClusterOption = None,
) -> int:
    """Commit or roll back a prepared message on behalf of its producer.

    Check the outcome of the producer's external transaction first.

    Example: corgi tx settle 5f0c8e --rollback

    Parameters
    ----------
    id_
        The message id, or a unique prefix of it, as shown by corgi tx list.
    commit
        Make the message visible (--commit) or discard it (--rollback).
    """

    async def work() -> str:
        async with connected(cluster) as mq:
            fitting = [one for one in await mq.transactions() if one.id and one.id.startswith(id_)]
            if len(fitting) != 1:
                text = f"{len(fitting)} prepared messages have an id that begins with {id_!r}"
                raise CorgiError("unknown-transaction", text)
            await mq.settle(fitting[0], commit=commit)
            return fitting[0].id

    say(f"{run(work())} was {'committed' if commit else 'rolled back'}")
    return Exit.OK
