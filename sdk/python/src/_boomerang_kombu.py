"""Registers the scheme `boomerang://` with kombu, so that `broker_url` alone selects the transport.

kombu has no entry point for transports, and rejects an import path in a URL. It does load the entry
points for serializers before Celery first connects, so this module is one of those.

It is outside the package, because that can happen while gevent patches the standard library, and
in programs that use another broker. Neither should import the SDK.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["boomerang"] = "boomerang_sdk.celery:Transport"

# Encoder, decoder and content type. Without the first two, kombu gains no serializer.
NO_SERIALIZER = (None, None, "application/x-boomerang")
