"""The rules of flows, which are jobs that take steps. They run in workers.

Journals name the exceptions of ``replay/errors`` by their module, so that module keeps its path.
"""
