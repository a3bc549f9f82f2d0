"""The stored outbox that the SQLAlchemy and Django integrations share. It imports neither of them.

The application inserts a whole message as a row, and calls no node. A relay sends a *run*, the oldest rows of one
partition:

1. It prepares their messages as one batch, under a new ID.
2. It marks the rows with that ID: all of them, or none if one is marked or gone.
3. It commits the batch. Any relay that reads a mark does this too, and the cluster appends the batch once.
4. It deletes the rows.

If a relay stops after step 1, the cluster checks with another one. That changes the fence of the run's first row, so
that step 2 can no longer succeed, and rolls the batch back unless it finds the mark.

Invariants:

- A batch is committed only after its mark, and rolled back only if it can never have one. So a marked batch that its
  cluster has forgotten was committed.
- A run has every earlier unsent row of each of its keys.
- No transaction of the database is open while a relay waits for the cluster.
"""
