"""The command line. Data goes to stdout, messages to stderr, and the outcome to the exit code."""
