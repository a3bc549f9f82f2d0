"""Everything that settles messages: requests of consumers, timed leases, dead letters, expiry and limits."""
