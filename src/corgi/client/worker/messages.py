"""The messages in the pipes between the supervisor and a process: a plan, reports, and the reason for a stop."""

from msgspec import Struct, json

from corgi.base.errors import Code
from corgi.client.transport.known_nodes import KnownNodes

REPORT_S = 0.25  # between the reports of a process
CLOSE_S = 15.0  # after the grace period, for returning jobs, the application's cleanup and closing the client
MEMORY = "memory"  # the reason for a stop at --memory-limit


class Plan(Struct, frozen=True, kw_only=True):
    """The validated options. They may contain credentials, so they are not passed as arguments.

    ``cluster`` and ``connection`` are as given. Each process reads the profile, so it sees a rotated password.
    ``known`` has the nodes that earlier processes have reported, since the configured ones may have been replaced.
    """

    function: str
    cluster: str | None
    connection: dict[str, str]
    processes: int
    only: list[str] | None = None
    concurrency: int | None = None
    grace_s: float
    memory_bytes_max: int | None
    stuck_s: float
    slow_s: float
    log_jobs: bool
    log_format: str
    log_level: str
    reload: bool
    known: list[KnownNodes] = []


class Report(Struct, frozen=True, kw_only=True):
    """The state of a process.

    Attributes:
        has_connected: Whether it has loaded the function and connected, at any time.
        unready: Why it cannot take jobs, or "" if it can.
        blocked_s: How long an event loop has not responded.
        memory_bytes: The peak of its resident memory.
        has_returned: Whether the function has returned without being stopped, so that its work is done.
        mistake: The code, message and hint of the error that kept it from calling the function.
        known: The nodes that its clients have seen.
    """

    has_connected: bool = False
    unready: str = "starting"
    blocked_s: float = 0.0
    memory_bytes: int = 0
    has_returned: bool = False
    mistake: tuple[Code, str, str] | None = None
    known: list[KnownNodes] = []


PLAN_DECODER = json.Decoder(Plan)
REPORT_DECODER = json.Decoder(Report)
