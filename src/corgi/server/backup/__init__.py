"""Backups in a folder or an S3 bucket: taking, listing, verifying, pruning and restoring them (ADR 23)."""
