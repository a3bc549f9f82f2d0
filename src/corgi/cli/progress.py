"""The progress bar of commands that move or check much data."""

import contextlib
import sys
from collections.abc import Callable, Iterator

lazy from rich.progress import Progress, TextColumn

from corgi.cli.output import stderr_console


@contextlib.contextmanager
def progress_bar(title: str) -> Iterator[Callable[[int, int, str], None]]:
    """Yield a function that takes the work done, the total and a remark. The bar needs a terminal."""
    columns = (*Progress.get_default_columns(), TextColumn("{task.fields[remark]}"))
    with Progress(*columns, console=stderr_console(), transient=True, disable=not sys.stderr.isatty()) as bar:
        task = bar.add_task(title, total=None, remark="")
        yield lambda done, total, remark: bar.update(task, completed=done, total=total, remark=remark)
