"""Kafka's classic group protocol (JoinGroup and SyncGroup), served by the same coordinator as native groups."""
