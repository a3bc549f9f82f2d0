"""The transactional outbox that the SQLAlchemy and Django integrations share. It imports neither of them.

The cluster holds a message as a prepared one, and a row in the application's database decides whether it is sent:

1. The application inserts the row in its own transaction.
2. It prepares the message. If that fails, it deletes the row.
3. It commits the transaction, or rolls it back.
4. A relay finds the committed row, commits the message, and then deletes the row.

If no row appears, the cluster checks with a relay, which tries to insert the same ID. The unique index refuses that,
or makes it wait, as long as the application's transaction is open or its row exists. Step 1 precedes step 2, so an
insert that succeeds proves that the row can never appear, and the relay rolls the message back. The proof needs no
lasting record, so the table holds only unsent messages.

On MySQL a waiting insert locks a gap of the index, which blocks the inserts of other transactions. The relay tries to
lock the row instead, without waiting. InnoDB refuses that for an uncommitted row, so finding no row is the same proof.

Invariants:

- A message is committed only after its row was read as committed.
- A row is deleted only after the cluster that holds its message has ended that message.
- Only a message's own database rolls it back. The message's ID starts with the identity of its table.
"""
