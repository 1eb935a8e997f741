"""An isolated broker closes its ports and opens them again, although its network is broken."""

import asyncio
import errno
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.process.client_ports import ClientPort, ClientPorts
from tests.support.ports import free_ports

HOST, NAME = "127.0.0.1", "broker.test"


class Machine(asyncio.SelectorEventLoop):
    """The event loop of a machine with the name NAME, which can lose parts of its network."""

    has_name_server = True
    has_address = True

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        if host != NAME or not self.has_name_server:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return socket.getaddrinfo(HOST, port, **options)

    async def create_server(self, *arguments: Any, **options: Any) -> Any:
        if not self.has_address:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        return await super().create_server(*arguments, **options)


class Closing(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


class Broker:
    """The open port of a broker with `--host NAME`."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self.run = runner.run
        self.machine: Any = runner.get_loop()
        self.ports = ClientPorts(reuse_port=False)
        self.port = self.run(self.ports.bind(ClientPort(Closing, NAME, free_ports(1)[0], "--port")))
        self.run(self.ports.accept())

    def accepts_clients(self) -> bool:
        async def connect() -> bool:
            try:
                reader, writer = await asyncio.open_connection(HOST, self.port)
            except ConnectionRefusedError:
                return False
            await reader.read()
            writer.close()
            await writer.wait_closed()
            return True

        return self.run(connect())


@pytest.fixture
def broker() -> Iterator[Broker]:
    with asyncio.Runner(loop_factory=Machine) as runner:
        broker = Broker(runner)
        yield broker
        broker.ports.close()


def test_ports_close_and_open_without_a_name_server(broker: Broker) -> None:
    broker.machine.has_name_server = False
    for _ in range(2):
        broker.run(broker.ports.refuse())
        assert not broker.accepts_clients()
        broker.run(broker.ports.accept())
        assert broker.accepts_clients()


def test_ports_open_when_the_address_has_returned(broker: Broker) -> None:
    broker.machine.has_address = False
    broker.run(broker.ports.refuse())
    assert not broker.accepts_clients()
    broker.machine.has_address = True
    broker.run(broker.ports.accept())
    assert broker.accepts_clients()


def test_address_that_does_not_return_is_an_error(broker: Broker) -> None:
    broker.machine.has_address = False
    broker.run(broker.ports.refuse())
    with pytest.raises(OSError, match="assign requested address"):
        broker.run(broker.ports.accept())


def test_port_that_another_program_has_taken_is_an_error(broker: Broker) -> None:
    broker.machine.has_address = False
    broker.run(broker.ports.refuse())
    broker.machine.has_address = True
    with socket.create_server((HOST, broker.port)), pytest.raises(OSError, match="is in use"):
        broker.run(broker.ports.accept())
