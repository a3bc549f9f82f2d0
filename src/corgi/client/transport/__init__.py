"""The asyncio shell around the core: connections, dialing, TLS, addresses, profiles and requests."""
