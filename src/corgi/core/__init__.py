"""The replicated core of a node: consensus, the log, the state machine and delivery. It does no I/O."""
