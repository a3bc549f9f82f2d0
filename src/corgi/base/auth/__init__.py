"""Authentication and authorization, independent of the wire protocol."""
