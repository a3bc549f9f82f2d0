"""``corgi group filter``: set, show and remove the filters of a consumer group."""

import json

from cyclopts import App

from corgi.cli.connection import ClusterOption, call
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import say
lazy from corgi.base.topics.filters import parse_filter

app = App(
    name="filter",
    help="Give a consumer group only the messages whose headers match.",
    help_epilogue="""Examples:

corgi group filter set mail orders '{"type": ["order.paid", "refund.*"]}'

corgi group filter show mail""",
    help_format="plaintext",
)


@app.command(name="set", help_epilogue="")
def set_(
    group: str, topic: str, rules: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Set or replace a consumer group's filter in a topic.

    A first filter also applies to the group's backlog. The group never receives
    what a filter has left out, unless it is reset.

    Example: corgi group filter set mail orders '{"type": "refund.*"}'

    JSON: {"group", "topic", "filter"}

    Parameters
    ----------
    group
        The consumer group. It need not exist yet.
    topic
        The topic.
    rules
        A JSON object with the values of each header. A final * makes a prefix; {"exact": "5*"} is literal.
    """
    parsed = parse_filter(rules)
    call(cluster, lambda mq: mq.groups.set_filter(group, topic, parsed.rules))
    text = f"{group} now gets only the messages of {topic} that match"
    report_done(output, {"group": group, "topic": topic, "filter": parsed.rules}, text)
    return Exit.OK


@app.command(help_epilogue="")
def show(group: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show a consumer group's filters.

    Example: corgi group filter show mail

    JSON: [{"topic", "filter"}]

    Parameters
    ----------
    group
        The consumer group.
    """
    filters = sorted(call(cluster, lambda mq: mq.groups.filters(group)).items())
    if output == "json":
        print_json([{"topic": topic, "filter": rules} for topic, rules in filters])
    elif filters:
        print_table(("topic", "filter"), [(topic, json.dumps(rules, ensure_ascii=False)) for topic, rules in filters])
    else:
        say(f"{group} has no filters")
    return Exit.OK


@app.command(help_epilogue="")
def remove(group: str, topic: str, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Remove a consumer group's filter, so that it gets all further messages.

    Example: corgi group filter remove mail orders

    JSON: {"group", "topic", "filter": null}

    Parameters
    ----------
    group
        The consumer group.
    topic
        The topic.
    """
    call(cluster, lambda mq: mq.groups.remove_filter(group, topic))
    report_done(output, {"group": group, "topic": topic, "filter": None}, f"{group} now gets all messages of {topic}")
    return Exit.OK
