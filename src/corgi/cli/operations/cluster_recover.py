"""``corgi cluster recover``: rebuild a cluster that has lost a majority of its disks."""

import os
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import format_bytes, plural, say
lazy from corgi.server.config import check, gather
lazy from corgi.server.joining import remembered
lazy from corgi.server.rebuild import recover as recover_folder


def recover(
    *,
    config: Path | None = None,
    data: str | None = None,
    others: Annotated[tuple[Path, ...], Parameter(name="--from", negative=())] = (),
    accept_loss: Annotated[bool, Parameter(negative=())] = False,
    output: OutputOption = "table",
) -> int:
    """Rebuild a cluster from the surviving data folders, after a majority of its disks was lost.

    Stop the surviving nodes, and run this on one of them. It shows what may be missing, and changes nothing without
    --accept-loss. The rebuilt node has the only replica; the other members start empty and copy it. Nodes that
    return with the old data are fenced.

    Example: corgi cluster recover --config /etc/corgi/corgi.toml --accept-loss

    JSON: {"cluster", "node", "dir", "survivors", "groups", "partitions", "unnamed_topics", "bytes", "removed_nodes",
    "incarnation", "replaced"}

    Parameters
    ----------
    config
        The configuration of the node to rebuild. CORGI_* variables apply as for corgi server.
    data
        Its data folder, if that is not the configured one.
    others
        The data folder of another survivor, copied or mounted here. May be repeated.
    accept_loss
        Rebuild the folder, giving up what no survivor has. Its old contents move to a subfolder.
    """

    def accept(report: dict[str, Any]) -> bool:
        if output != "json":
            _show(report)
        return accept_loss

    settings = check(remembered(gather(config, os.environ, {"data": data})[0]))
    report = recover_folder(settings, others, accept)
    if output == "json":
        print_json(report)
    elif not accept_loss:
        say(f"nothing was changed; to rebuild {report['dir']}, which needs {format_bytes(report['bytes'])} more space,")
        say("repeat the command with --accept-loss")
    else:
        say(f"rebuilt node {report['node']} in {report['dir']} as incarnation {report['incarnation']}")
        if report["replaced"]:
            say(f"the old data is in {report['replaced']}; keep it until corgi node safe-to-delete accepts it")
        say("next: start this node, and the other members with empty folders and --rejoin or --bootstrap-if-empty")
        say("this node has the only replica until corgi status is healthy")
        if not report["groups"][0]["complete"]:
            say(
                "revocations may be lost, so tokens and passwords wait until an administrator runs: corgi token confirm"
            )
    return Exit.OK


def _show(report: dict[str, Any]) -> None:
    groups = report["groups"]
    topics = defaultdict(list)
    for partition in report["partitions"]:
        topics[partition["topic"]].append(partition)
    rows: list[tuple[object, ...]] = [
        (name, len(parts), sum(one["end"] or 0 for one in parts), _risk([groups[one["group"]] for one in parts]))
        for name, parts in topics.items()
    ]
    rows.append(("(topics, users, consumer groups)", "", "", _risk([one for one in groups if one["nodes"]])))
    for one in report["survivors"]:
        say(f"node {one['node']} survived in {one['dir']}{', with a damaged log' if one['damaged'] else ''}")
    print_table(("TOPIC", "PARTITIONS", "OFFSETS", "MAY BE MISSING"), rows)
    if report["unnamed_topics"]:
        say(f"{plural(report['unnamed_topics'], 'recent topic')} will be deleted: no survivor recorded the creation")
    if report["removed_nodes"]:
        say(f"node {', '.join(map(str, report['removed_nodes']))} is not in members, and must join again")


def _risk(groups: list[dict[str, Any]]) -> str:
    """Describe what these Paxos groups may have lost."""
    groups = list({one["group"]: one for one in groups}.values())
    times = [one["last_write_ms"] or 0 for one in groups if one["nodes"] and not one["complete"]]
    found = []
    if absent := [str(one["group"]) for one in groups if not one["nodes"]]:
        found.append(f"everything in Paxos group {', '.join(absent)}")
    if times:
        found.append(f"writes after {datetime.fromtimestamp(min(times) / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC")
    if lost := sum(one["lost_values"] for one in groups):
        found.append(f"{plural(lost, 'unreadable value')}")
    return "; ".join(found) or "nothing"
