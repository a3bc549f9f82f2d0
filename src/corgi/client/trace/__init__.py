"""Message traces in the SDK: the events of a message, and the search for messages."""
