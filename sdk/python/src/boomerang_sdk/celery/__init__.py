"""A kombu transport that makes Boomerang the broker of a Celery application.

    broker_url = "boomerang://:API_KEY@localhost:9974/NAMESPACE"

- `_transport`: kombu's connection and channel.
- `_messages`: a kombu queue is a job queue, and a message is a job.
- `_claims`: an unacknowledged message is a lease.
- `_broadcast`: remote control, events and `Broadcast` queues.
- `_tasks`: what kombu does not tell a transport, such as a task's failure.
- `_mailboxes`: how messages pass between Celery's thread and the background threads.

Celery's pool processes only publish, and the client opens new sockets after a fork.
"""

import _boomerang_kombu  # noqa: F401

from ._transport import Transport

__all__ = ["Transport"]
