"""The numbers on which the scenarios and the applications agree."""

SLOTS = 2  # tasks that a worker runs at once
ATTEMPTS = 2
SESSION_S = 10  # the default session timeout, which the applications do not change
POLL_S = 0.05
PACKET_BYTES = 100_000  # of a request to the publisher, or its reply
