"""Modules of tests that start nodes or simulate whole clusters.

They begin before all others, those with the longest tests first, so that no worker is busy long after the others.
`make check` leaves them out.
"""

LONG = (
    "test_transaction_history",
    "test_tutorial",
    "test_groups_on_three_nodes",
    "test_queues_on_three_nodes",
    "test_chaos",
    "test_kafka_failover",
    "test_failover",
    "test_demo",
    "test_group_failover",
    "test_foreign_clients",
    "test_kafka_transactions",
    "test_users_and_clients",
    "test_kafka_groups",
    "test_consumer_protocol",
    "test_memory_topics",
    "test_admin_clients",
    "test_clients",
    "test_measurements",
    "test_sqlalchemy",
    "test_dev",
    "test_node_process",
    "test_local_cluster",
    "test_growing",
    "test_joining",
    "test_full_filesystem",
    "test_namespaces",
    "test_sdk_document",
    "test_examples",
    "test_mutants",
    "test_seeds",
    "test_longest_turns",
    "test_full_disks",
    "test_storage",
    "test_campaign",
    "test_replay",
    "test_step_checks",
)
