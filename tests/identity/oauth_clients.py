"""Kafka clients with their stock OIDC settings."""

from confluent_kafka import Producer


def librdkafka_producer(servers: str, token_url: str, client: str, secret: str) -> Producer:
    settings = {
        "bootstrap.servers": servers,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "OAUTHBEARER",
        "sasl.oauthbearer.method": "oidc",
        "sasl.oauthbearer.client.id": client,
        "sasl.oauthbearer.client.secret": secret,
        "sasl.oauthbearer.token.endpoint.url": token_url,
        "enable.idempotence": True,
    }
    return Producer(settings)
