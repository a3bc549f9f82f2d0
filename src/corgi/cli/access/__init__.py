"""The commands for logins, users and tokens."""
