"""Publishing: single messages, batches, receipts and transactions."""
