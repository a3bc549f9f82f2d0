"""Transactions: their records, their markers, and their effect on partitions and queues."""
