"""The output of ``corgi mirror run --dry-run``."""

from collections.abc import Sequence

import msgspec

from corgi.cli.output import Form, print_json, print_table
from corgi.cli.terminal import one_line, plural, say
from corgi.mirror.report import Report

NAMES_MAX = 3  # topics that are named for one setting


def print_report(report: Report, output: Form) -> None:
    if output == "json":
        print_json(msgspec.to_builtins(report))
        return
    rows = [
        (one.name, one.action, one.partitions, "?" if one.offsets is None else f"{one.offsets:,}",
         one.reason or " ".join(f"{key}={value}" for key, value in one.settings.items()))
        for one in report.topics
    ]  # fmt: skip
    print_table(("topic", "action", ">partitions", ">offsets", "settings, or reason"), rows)
    dropped: dict[str, list[str]] = {}
    for topic in report.topics:
        for setting in topic.dropped:
            dropped.setdefault(setting, []).append(topic.name)
    _section("Settings without an equivalent", [f"{setting} ({_some(names)})" for setting, names in dropped.items()])
    _section("Consumer groups whose offsets are copied", report.groups)
    _section("Share groups, whose progress is not copied", report.groups_not_copied)
    _section("Access rules to create with corgi user", [one.rule for one in report.acls if not one.problem])
    _section("Access rules without an equivalent", [f"{one.rule}: {one.problem}" for one in report.acls if one.problem])
    for warning in report.warnings:
        say(one_line(f"warning: {warning}"))


def _section(title: str, lines: Sequence[str]) -> None:
    if lines:
        print(f"\n{title}:")
        for line in lines:
            print(f"  {one_line(line)}")


def _some(names: Sequence[str]) -> str:
    return ", ".join(names) if len(names) <= NAMES_MAX else plural(len(names), "topic")
