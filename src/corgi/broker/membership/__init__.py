"""The cluster's nodes, replica placement, moves between nodes, and feature levels."""
