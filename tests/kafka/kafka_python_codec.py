"""kafka-python's codec for Kafka messages, built from Kafka's schemas. It is a second reference in addition to kio."""

import importlib
import pkgutil
import warnings
from typing import Any

REQUEST, RESPONSE = "Request", "Response"


def _messages() -> dict[tuple[int, str], Any]:
    """Return the message classes by API key and direction."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # caused by how it loads the schemas
        protocol = importlib.import_module("kafka.protocol")
        for module in pkgutil.walk_packages(protocol.__path__, "kafka.protocol."):
            if ".old" not in module.name and "stubs" not in module.name:
                importlib.import_module(module.name)
        known = importlib.import_module("kafka.protocol.api_message").ApiMessage.__subclasses__()
        return {(one.API_KEY, REQUEST if one.is_request() else RESPONSE): one for one in known}


_MESSAGES = _messages()
_API_VERSIONS = 18


def there_and_back(key: int, side: str, version: int, data: bytes) -> bytes:
    """Decode and re-encode a body. The result equals the input unless it has unexpected or trailing data.

    A message decoded by kafka-python lacks the attributes that its constructor would set. kafka-python also treats
    every ApiVersions response that starts with an error as version 0, although that applies only to the response to an
    unknown version (KIP-511). Other such responses are returned unchecked.
    """
    if (key, side) not in _MESSAGES:
        return data  # kafka-python does not support share groups
    if (key, side) == (_API_VERSIONS, RESPONSE) and data[:2] != b"\0\0" and version:
        return data
    read = _MESSAGES[key, side].decode(data, version=version)
    read._header = read._min_version = read._max_version = None
    return bytes(read.encode(version=version))
