"""``corgi worker``: runs an application's function in supervised processes (docs/guides/operations/workers.md)."""
