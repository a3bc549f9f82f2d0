"""Administration: consumer groups, queues, schedules, nodes, users, lag, dead letters and health."""
