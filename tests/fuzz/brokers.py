"""A new broker for each input of a fuzz target, so that the input alone repeats a failure."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import BufferingHandler

from tests.broker.socketless import SocketlessConnection
from tests.mailbox.leaps import leap


@contextmanager
def watched_rig() -> Iterator[SocketlessConnection]:
    """After the block, time passes. Raises the first exception that the broker has logged."""
    rig, logged, log = (
        SocketlessConnection(embedding="none"),
        BufferingHandler(1000),
        logging.getLogger("mq9"),
    )
    logged.setLevel(logging.ERROR)
    log.addHandler(logged)
    try:
        rig.broker.start()
        rig.feed(
            b'CONNECT {"headers":true,"no_responders":true,"verbose":false}\r\nSUB out.> 1\r\nSUB out.push 2\r\n'
        )
        yield rig
        leap(rig.loop, 70, steps=2)
        rig.connection.connection_lost(None)
        rig.loop.run()
    finally:
        log.removeHandler(logged)
        log.removeHandler(rig.errors)
        rig.broker.close()
    for record in logged.buffer:
        raise (record.exc_info and record.exc_info[1]) or AssertionError(record.getMessage())
    assert b"internal error" not in rig.wire.flushed
