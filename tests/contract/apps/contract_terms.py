"""The numbers on which the scenarios and the applications agree."""

import os

# No timeout should expire in the quick scenarios. The others test the defaults, and need an idle machine.
QUICK = not os.environ.get("CONTRACT")
LONG_S = 300

SLOTS = 2  # tasks that a worker runs at once
PREFETCH_MAX = 16  # no worker holds more tasks
ATTEMPTS = 2
SESSION_S = 10  # the default session timeout; the applications of Dramatiq and Taskiq shorten theirs to it
HOUR_S = 3_600  # a delay that no scenario waits for
POLL_S = 0.1
PACKET_BYTES = 100_000  # of a request to the publisher, or its reply
TIMEOUTS = dict.fromkeys(("connect_timeout", "request_timeout", "publish_timeout"), LONG_S) if QUICK else {}
