"""TLS for clients and nodes: the connection layer, contexts that follow their files, and certificates."""
