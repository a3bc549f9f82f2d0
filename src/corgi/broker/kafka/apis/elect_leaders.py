"""ElectLeaders (43), versions 0 to 2: always answers ELECTION_NOT_NEEDED.

Failover and the return to preferred leaders are automatic. As in Kafka, a request for all partitions (null) then has no
results.
"""

from typing import Annotated

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32, Since
from corgi.broker.kafka.errors import Code

_FLEXIBLE = 2


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[Int32, ...]


class Request(Body, frozen=True):
    election: Annotated[Int8, Since(1)] = 0
    topics: tuple[Topic, ...] | None = None
    timeout_ms: Int32 = 0


class Result(Body, frozen=True):
    partition: Int32
    error: Int16
    message: str | None


class Results(Body, frozen=True):
    name: str
    partitions: tuple[Result, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Annotated[Int16, Since(1)] = 0
    topics: tuple[Results, ...] = ()


def handle(call: Call[Request]) -> None:
    refused = call.refusal(Operation.ALTER, Kind.CLUSTER, CLUSTER_NAME)
    results = []
    for topic in call.request.topics or ():
        entries = []
        for partition in topic.partitions:
            if refused:
                entries.append(Result(partition, refused, "you may not alter the cluster"))
            elif call.context.topic_with(topic.name, partition) is None:
                entries.append(Result(partition, Code.UNKNOWN_TOPIC_OR_PARTITION, "there is no such partition"))
            else:
                entries.append(Result(partition, Code.ELECTION_NOT_NEEDED, "leaders are elected automatically"))
        results.append(Results(topic.name, tuple(entries)))
    call.answer(Response(0, refused, tuple(results)))


API = Api(43, "ElectLeaders", (0, 2), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
