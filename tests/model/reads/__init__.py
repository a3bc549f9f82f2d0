"""The model of reading one partition with gaps, beside a transaction."""
