"""Starting the coroutines of a node's services from a test."""

from msgspec.structs import astuple

from corgi.broker.service.waits import result_or
from corgi.wire.messages import CreateTopic


def start(node, operation, done, failed=lambda error: error):
    """Pass ``done`` the result of a coroutine, or what ``failed`` makes from its error number."""

    async def run():
        done(await result_or(operation, lambda error: failed(error.kind.number)))

    node.driver.spawn(run())


async def without_error(operation):
    """Return the error number 0 and the result of a coroutine."""
    return 0, await operation


def administer(process, message):
    """Have a simulated process create or alter a topic. Return the list that receives the fields of the reply."""
    replies = []
    administration = process.node.services.administration
    change = administration.create if isinstance(message, CreateTopic) else administration.alter
    process.call(lambda: start(process.node, change(message), lambda reply: replies.append(astuple(reply))))
    return replies
