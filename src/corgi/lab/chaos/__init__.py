"""Chaos testing of real processes: a cluster, a recorded workload, a seeded fault schedule, and verdicts."""
