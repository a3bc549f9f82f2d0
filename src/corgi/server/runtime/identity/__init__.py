"""The verification of access tokens from identity providers, and the cache of their keys."""
