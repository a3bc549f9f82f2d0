"""The commands for apps, jobs, queues, dead letters and traces."""
