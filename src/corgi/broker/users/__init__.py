"""Authentication and authorization on a node: logins, permission checks, quotas and the user directory."""
