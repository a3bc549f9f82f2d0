"""Small tools that know nothing of brokers: text, backoff, ranges and tuples."""
