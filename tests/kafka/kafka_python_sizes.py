"""A program that prints a topic's size in each node's log directory, by kafka-python, as JSON: SERVERS TOPIC."""

import json
import sys

import kafka


def main(servers: str, topic: str) -> None:
    admin = kafka.KafkaAdminClient(bootstrap_servers=servers)
    nodes = admin.describe_log_dirs()
    admin.close()
    sizes = []
    for node in nodes:
        (folder,) = node["log_dirs"]
        partitions = [partition for one in folder["topics"] if one["name"] == topic for partition in one["partitions"]]
        sizes.append(sum(partition["partition_size"] for partition in partitions))
    json.dump(sizes, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
