"""What a mirror copies to another cluster, and the records of a handover."""
