"""The subcommands of ``corgi bench``. The workloads that they run are in ``corgi.lab.bench``."""
