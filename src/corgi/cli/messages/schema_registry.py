"""The option ``--schema-registry``, which several commands share."""

from typing import Annotated

from cyclopts import Parameter

lazy from corgi.gateway.schemas.decoder import Decoder

RegistryOption = Annotated[
    str | None,
    Parameter(
        name="--schema-registry",
        env_var="CORGI_SCHEMA_REGISTRY",
        help="The URL of a schema registry, to show Avro, Protobuf and JSON Schema messages as JSON.",
    ),
]


def decoder_for(url: str | None) -> Decoder | None:
    """Return a decoder if there is a registry. It starts nothing until it is used. Raises "invalid-argument"."""
    if not url:
        return None
    return Decoder(url)
