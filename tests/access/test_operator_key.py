"""A login with the operator key lasts only while the broker's file has this key."""

import json

import pytest

from broker_node.access.operator_logins import OperatorLogins, identity_for_relay
from mq9.access import login_codes, operator_key
from mq9.common.config.limits import LOGIN_CODE_S
from tests.broker.socketless import SocketlessConnection


@pytest.fixture(params=[None, "anyone may send >\n"], ids=["without_document", "with_document"])
def rig(request, tmp_path):
    rig = SocketlessConnection(embedding="none", data_dir=str(tmp_path), token="shared")
    rig.broker.access.load(request.param)
    yield rig
    for session in list(rig.manager.sessions.values()):
        if session.link is not rig.connection:
            session.link.connection_lost(None)
    rig.finish()


def log_in(rig, token):
    wire = rig.open("127.0.0.1")
    rig.loop.run()
    wire.protocol.data_received(
        b"CONNECT %b\r\nPING\r\n" % json.dumps({"auth_token": token, "verbose": False}).encode()
    )
    rig.loop.run()
    assert wire.flushed.endswith(b"PONG\r\n")
    return wire


def tick(rig):
    rig.manager.sweep()
    rig.loop.run()


def test_deletion_disconnects_only_clients_of_the_key(rig, tmp_path):
    operator = log_in(rig, operator_key.read_or_create(tmp_path))
    other = log_in(rig, "shared")
    tick(rig)
    assert not operator.is_closed
    (tmp_path / operator_key.FILE).unlink()
    tick(rig)
    assert (operator.is_closed, other.is_closed) == (True, False)


def test_new_key_works_before_the_old_one_is_revoked(rig, tmp_path):
    old = log_in(rig, operator_key.read_or_create(tmp_path))
    (tmp_path / operator_key.FILE).unlink()
    new = log_in(rig, operator_key.read_or_create(tmp_path))
    tick(rig)
    assert (old.is_closed, new.is_closed) == (True, False)


def test_unreadable_file_disconnects_nobody(rig, tmp_path):
    operator = log_in(rig, operator_key.read_or_create(tmp_path))
    (tmp_path / operator_key.FILE).unlink()
    (tmp_path / operator_key.FILE).mkdir()  # not even root can read it
    tick(rig)
    assert not operator.is_closed


def test_connection_with_the_key_stays_at_its_broker(rig, tmp_path):
    wires = [log_in(rig, operator_key.read_or_create(tmp_path)), log_in(rig, "shared")]
    sessions = {session.link: session for session in rig.manager.sessions.values()}
    assert [sessions[wire.protocol].is_movable for wire in wires] == [False, True]


def test_other_broker_accepts_a_relayed_request(tmp_path):
    identity = OperatorLogins(tmp_path).admit(operator_key.read_or_create(tmp_path))
    other = OperatorLogins(tmp_path / "other")
    assert not other.is_current(identity)
    assert other.is_current(identity_for_relay(identity))


@pytest.mark.slow
def test_running_broker_notices_the_deletion(server):
    client = server.raw(auth_token=operator_key.read_or_create(server.data_dir))
    (server.data_dir / operator_key.FILE).unlink()
    client.expect_closed()


def test_code_ends_with_its_use_its_time_or_its_key(tmp_path) -> None:
    key, logins = operator_key.read_or_create(tmp_path), OperatorLogins(tmp_path)
    used, late, revoked = (login_codes.issue(tmp_path, key) for _ in range(3))
    now_s = tmp_path.stat().st_mtime
    assert logins.admit(used) is None, "it is no token"
    assert logins.key_for_code(used, now_s) == key
    assert OperatorLogins(tmp_path).key_for_code(used, now_s) is None
    assert logins.key_for_code(late, now_s + 2 * LOGIN_CODE_S) is None
    (tmp_path / operator_key.FILE).unlink()
    operator_key.read_or_create(tmp_path)
    assert logins.key_for_code(revoked, now_s) is None
