"""Values for tests that drive a state machine with one clock."""

from corgi.base.cluster.command import ANY_WRITER, PASSED_MS_MAX, encode_value


def value_at(machine, time_ms, commands):
    """Return a value for which the date and the elapsed time advance together, as under a leader with a right clock."""
    passed_ms = min(max(time_ms - machine.log_time_ms, 0), PASSED_MS_MAX)
    return encode_value(time_ms, commands, passed_ms, ANY_WRITER)
