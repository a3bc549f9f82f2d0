"""The cluster's metadata: topics and their settings, nodes, users and the names of producers."""
