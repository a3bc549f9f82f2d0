"""Reading messages for delivery, and the caches of hot queues."""
