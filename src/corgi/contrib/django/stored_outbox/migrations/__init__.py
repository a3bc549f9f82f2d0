"""The migrations of the stored outbox."""
