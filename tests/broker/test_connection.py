"""The connection in situations that real sockets do not reproduce reliably."""

import shutil
import ssl
from pathlib import Path
from typing import Any

from broker_node.clients.connection import Connection
from broker_node.clients.session import Session
from mq9.testing.broker import InProcessBroker
from tests.broker.socketless import SocketlessConnection, Wire

CONNECT = b'CONNECT {"verbose":false,"headers":true}\r\n'
SUBSCRIBE_GROUP = b"SUB $mq9.AI.MAILBOX.MSG.box.* workers 1\r\n"


def test_early_command_during_tls_handshake_gets_a_reply() -> None:
    """The TLS layer can deliver the first commands before the task that waits for the handshake has run."""
    rig = SocketlessConnection(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    assert rig.wire.flushed == b""
    rig.connection.send_info_before_tls()
    assert rig.wire.flushed.startswith(b"INFO ")
    tls_wire = Wire(rig.connection)
    rig.connection.data_received(b'CONNECT {"verbose":false}\r\nPING\r\n')
    rig.loop.run()
    assert tls_wire.flushed == b""
    rig.connection.on_tls_established(tls_wire)
    rig.loop.run()
    assert tls_wire.flushed == b"PONG\r\n"
    rig.finish()


def test_clear_text_before_info_on_a_tls_port_aborts() -> None:
    rig = SocketlessConnection(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    rig.connection.data_received(b"CONNECT {}\r\nPING\r\n")
    assert rig.wire.is_closed
    rig.finish()


def test_handshake_that_ends_after_a_disconnect_aborts() -> None:
    rig = SocketlessConnection(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    rig.connection.send_info_before_tls()
    rig.finish()
    tls_wire = Wire(rig.connection)
    rig.connection.on_tls_established(tls_wire)
    assert tls_wire.is_closed


def test_one_loop_iteration_makes_one_write() -> None:
    rig = SocketlessConnection()
    rig.feed(b'CONNECT {"verbose":false}\r\nSUB a 1\r\n')
    rig.loop.run()
    rig.wire.writes = 0
    rig.feed(b"PUB a 1\r\nx\r\n" * 100)
    rig.feed(b"PING\r\n" * 10)
    rig.loop.run()
    assert rig.wire.writes == 1
    rig.finish()


def test_closed_connection_sends_nothing() -> None:
    rig = SocketlessConnection()
    rig.feed(b'CONNECT {"verbose":false}\r\nSUB a 1\r\n')
    rig.loop.run()
    (session,) = rig.manager.sessions.values()
    assert isinstance(session, Session)
    (sub,) = session.subscriptions.values()
    rig.feed(b"BAD\r\n")
    flushed = bytes(rig.wire.flushed)
    assert flushed.endswith(b"-ERR 'Unknown Protocol Operation'\r\n")
    session.receive(sub, b"a", b"", b"", b"late")
    rig.loop.run()
    assert rig.finish() == flushed
    session.receive(sub, b"a", b"", b"", b"later")
    rig.loop.run()
    assert (rig.connection.pending_bytes, rig.connection._out) == (0, [])


# --- Which messages of a queue group are flushed ----------------------------------------------------------------------


def connect(rig: SocketlessConnection) -> tuple[Connection, Wire]:
    """Open another connection to the same broker."""
    connection = Connection(rig.manager)
    wire = Wire(connection)
    connection.connection_made(wire)
    connection.data_received(CONNECT)
    rig.loop.run()
    return connection, wire


def send(rig: SocketlessConnection, *payloads: bytes) -> None:
    """Create the mailbox and store these messages in it, through another connection."""
    sender, _ = connect(rig)
    sender.data_received(b'PUB $mq9.AI.MAILBOX.CREATE 14\r\n{"name":"box"}\r\n')
    for payload in payloads:
        sender.data_received(b"PUB $mq9.AI.MSG.SEND.box %d\r\n%b\r\n" % (len(payload), payload))
    rig.loop.run()
    sender.connection_lost(None)
    rig.loop.run()


def accept_bytes(wire: Wire, count: int) -> None:
    """The socket accepts this many of the unsent bytes, and is then full again."""
    wire.flushed += wire.unsent[:count]
    del wire.unsent[:count]


def ids_after_crash(data: Path, copy: Path) -> list[int]:
    """The message ids that the group receives after the broker was killed and started again."""
    shutil.copytree(data, copy)
    broker = InProcessBroker(copy, sync=False)
    client = broker.client()
    client.subscribe(b"MAILBOX.MSG.box.*", b"workers")
    broker.close()
    return [
        int(header.partition(b"mq9-msg-id: ")[2].split()[0]) for _, header, _ in client.received
    ]


def on_disk(directory: Path) -> dict[str, Any]:
    """Settings of a rig that stores its data in `directory`."""
    return {
        "storage": "lmdb",
        "data_dir": str(directory),
        "sync": False,
        "commit": "inline",
        "disk_reserve": 0,
    }


def test_flushed_part_of_a_write_is_recorded(tmp_path: Path) -> None:
    """Otherwise the broker would deliver the messages again after a kill."""
    rig = SocketlessConnection(**on_disk(tmp_path / "data"))
    rig.feed(CONNECT + SUBSCRIBE_GROUP)
    rig.loop.run()
    rig.wire.is_full = True
    send(rig, b"one", b"two")
    accept_bytes(rig.wire, rig.wire.unsent.rindex(b"HMSG"))
    rig.manager.sweep()
    assert ids_after_crash(tmp_path / "data", tmp_path / "copy") == [2]
    rig.finish()


def test_bytes_flushed_below_tls_are_recorded(tmp_path: Path) -> None:
    """The TLS layer accepts everything, and does not report when the socket accepts it."""
    rig = SocketlessConnection(
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), **on_disk(tmp_path / "data")
    )
    rig.connection.send_info_before_tls()
    rig.connection.on_tls_established(Wire(rig.connection))
    rig.feed(CONNECT + SUBSCRIBE_GROUP)
    rig.loop.run()
    rig.wire.unsent += bytes(100_000)  # more than the broker will send
    send(rig, b"one")
    rig.wire.unsent.clear()
    rig.manager.sweep()
    assert ids_after_crash(tmp_path / "data", tmp_path / "copy") == []
    rig.finish()


def test_unflushed_message_goes_to_another_member_at_a_stop() -> None:
    """The broker does not write it to the closing connection, so that only one member receives it."""
    rig = SocketlessConnection()
    rig.feed(CONNECT + SUBSCRIBE_GROUP)
    rig.loop.run()
    rig.wire.is_full = True
    send(rig, b"job")
    assert b"job" in rig.wire.unsent
    (session,) = rig.manager.sessions.values()
    session.stop_reading()
    session.close()
    rig.loop.run()
    other, other_wire = connect(rig)
    other.data_received(SUBSCRIBE_GROUP)
    rig.loop.run()
    assert other_wire.flushed.count(b"job") == 1
    other.connection_lost(None)
    assert b"job" not in rig.finish()
