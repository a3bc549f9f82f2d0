"""Start a real Kubernetes in namespaces of its own, or run a command in it. It needs root.

up [COMMAND]   Start the cluster, and stop it after COMMAND. Without a command, it runs until Ctrl-C.
enter COMMAND  Run COMMAND, such as kubectl, helm or bash, in the network of the running cluster.
reload         Build the checkout's image again, and give it to the running cluster's machines.
"""

import argparse
import os
import signal
import subprocess
import sys

from tools.kubernetes import control_plane, images, machines, programs, sandbox, storage

_INTERRUPTED = 130


def main() -> int:
    """Run the command line, and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.kubernetes", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=["up", "enter", "reload"])
    parser.add_argument("command", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    try:
        programs.check_requirements()
        if arguments.action == "up":
            return _up(arguments.command)
        if arguments.action == "enter":
            os.execvp("nsenter", sandbox.running().as_client(arguments.command or ["bash"]))
        archive = images.build_checkout()
        machines.load(sandbox.running(), images.CHECKOUT, archive)
    except programs.ClusterError as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return _INTERRUPTED
    return 0


def _up(command: list[str]) -> int:
    archives = images.build_all()
    print("starting the cluster", file=sys.stderr)
    with sandbox.create() as cluster:
        control_plane.start(cluster)
        storage.start(cluster)
        machines.start(cluster, archives)
        print(f"the cluster is ready, with the images {images.CHECKOUT} and {images.RELEASE}", file=sys.stderr)
        if not command:
            print("use it from another shell: python -m tools.kubernetes enter kubectl get nodes", file=sys.stderr)
            signal.pause()
        # subprocess.run would kill nsenter at an interruption, before the sandbox has ended its child.
        return subprocess.Popen(cluster.as_client(command)).wait()


def _interrupt(_number: int, _frame: object) -> None:
    """Start the cleanup, and let no further signal interrupt it."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main())
