"""``corgi version``."""

import corgi
from corgi.cli.output import OutputOption, print_json
from corgi.cli.version_info import python_version, release_line


def version(*, output: OutputOption = "table") -> None:
    """Show the versions of Corgi and Python.

    JSON: {"corgi", "python"}
    """
    if output == "json":
        print_json({"corgi": corgi.__version__, "python": python_version()})
    else:
        print(release_line())
