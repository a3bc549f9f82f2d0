"""The dispatcher and its parts: which message goes to which consumer. They write nothing to the log."""
