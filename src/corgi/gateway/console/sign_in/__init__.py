"""Signing in to the console with an OpenID provider. No state that a session needs is kept in the gateway."""
