"""Delivery of applied batches to consumers: pushes, credit, long polls and fairness. Unaware of the cluster."""
