"""The composition root: configuration, node assembly, signals, logging, and clusters of local processes."""
