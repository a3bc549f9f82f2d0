"""The stored outbox that the SQLAlchemy and Django integrations share. It imports neither of them.

The application inserts a whole message as a row, and calls no node. A relay sends a *run*, the oldest rows of one
partition:

1. It prepares their messages as one batch, under a new ID.
2. It claims the rows for that batch in the *journal*, a topic. The order of its entries decides between relays.
3. It applies the journal to the table, which marks the rows of each valid claim with their batch.
4. It commits the batch. Any relay that reads a mark does this too, and the cluster appends the batch once.
5. It has the cluster record the offsets of the run's submitted jobs, and deletes the rows.

The table stores how much of the journal it has applied. A database that loses commits also loses that position, so
step 3 marks the rows again that were sent since.

If a relay stops after step 1, the cluster checks with another one. That appends a fence to the journal, so that a later
claim is invalid, and rolls the batch back unless it finds a valid one.

A named job, a delayed job or a value for a job is a request instead of a part of a batch; see ``requests``.

Invariants:

- A batch is committed only after a valid claim, and rolled back only if it can never have one. So a marked batch that
  its cluster has forgotten was committed.
- A run has every earlier unsent row of each of its keys.
- No transaction of the database is open while a relay waits for the cluster.
"""
