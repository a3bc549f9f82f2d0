"""The native protocol without I/O: frames, messages, request validation and sessions."""
