"""The Django application with the table and the command of the option ``STORED_OUTBOX``."""
