"""The command line, as ``corgi`` and ``python -m corgi``."""

import os
import sys


def main() -> int:
    """Run the command. Process 1 loses signals until it has taken up its duties, so it does that before the imports."""
    if os.getpid() == 1:
        from corgi.client.worker.init_process import fork_command

        fork_command()
    if sys.argv[1:2] == ["worker"]:  # the only command of corgi-client, which has no ``corgi.cli``
        from corgi.client.worker.command import main as run_worker

        return run_worker(sys.argv[2:])
    from corgi.cli.main import main as run_command

    return run_command()


if __name__ == "__main__":
    sys.exit(main())
