"""Random business processes, checked against a ledger that the product cannot see."""
