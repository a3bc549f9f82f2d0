"""The commands for data outside the cluster: backups, the object store and mirrors."""
