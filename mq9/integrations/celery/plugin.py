"""Adds the schemes `mq9://` and `mq9s://` to kombu, without an import in the program.

kombu has no entry point for transports. But it loads those of the group `kombu.serializers` when
its module for serialization is imported, and Celery imports this module before it creates a
connection. So every program with kombu runs this file, also one that does not use mq9: it must stay
small, and import only masks.py.
"""

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

from mq9.integrations.celery.masks import mask_settings

# Encoder, decoder and content type. Without the first two, no message can use this entry.
NO_SERIALIZER: Final = (None, None, "application/x-mq9-none")

for _scheme in ("mq9", "mq9s"):
    TRANSPORT_ALIASES.setdefault(_scheme, "mq9.integrations.celery.transport:Transport")

mask_settings()
