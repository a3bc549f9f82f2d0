"""The Django application with the table of the option ``OUTBOX``.

It is separate from ``corgi.contrib.django``, so that a project without an outbox has no migration to apply.
"""
