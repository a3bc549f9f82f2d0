"""``corgi completion``: shell completion scripts."""

from typing import Literal

lazy from corgi.cli.main import build


def completion(shell: Literal["bash", "zsh", "fish"], /) -> None:
    """Print a completion script.

    Example: corgi completion bash > ~/.local/share/bash-completion/completions/corgi

    Parameters
    ----------
    shell
        The target shell.
    """
    print(build().generate_completion(shell=shell))
