"""Declares a queue, publishes numbered messages, and reads the numbers of deliveries."""

from typing import Any

from pamqp.commands import Queue

from tests.protocols.amqp.simulated import Port, Program, bodies, encoded, publication


def with_queue(amqp: Port, **arguments: Any) -> Program:
    """A new client that has declared the queue `jobs`."""
    program = amqp()
    program.call(Queue.Declare(queue="jobs", arguments=arguments))
    return program


def burst(count: int, **properties: Any) -> bytes:
    """The frames that publish `count` numbered messages to `jobs`."""
    return b"".join(
        encoded(*publication("jobs", b"%02d" % number, **properties)) for number in range(count)
    )


def numbers(items: list[Any]) -> list[int]:
    return list(map(int, bodies(items)))
