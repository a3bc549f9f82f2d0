"""One broker node. It combines consensus, log, state machine and delivery, and does no I/O."""
