"""``corgi server`` with a bug: the first fetch spins, in the way that the first argument names."""

import re
import sys
import time

from corgi.cli.main import main
from corgi.core.delivery.polls import Poll
from corgi.server.runtime import watchdog


def spin_in_python():
    while True:
        pass


def spin_in_native_code():
    re.fullmatch("(a+)+", "a" * 100 + "b")


def spin_for_a_while():
    started_s = time.thread_time()
    while time.thread_time() < started_s + 3 * watchdog.STUCK_CPU_S:
        pass


if __name__ == "__main__":
    spin, run = globals()[sys.argv.pop(1)], Poll.run

    def run_after_spinning(poll, turn):
        Poll.run = run
        spin()
        return run(poll, turn)

    Poll.run = run_after_spinning
    watchdog.CHECK_S = 0.05
    watchdog.STUCK_CPU_S = 0.5
    sys.exit(main())
