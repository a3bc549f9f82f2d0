"""The rules of flows, which are jobs that take steps.

``journal`` and ``requests`` serve every holder of a job's ID, so ``results`` uses them. ``replay`` runs in workers.
"""
