"""Sessions, where nats-server is no reference: states, permissions, limits, and errors for invalid input."""

import json
from itertools import takewhile

import pytest

from broker_node.clients.connection import Timing
from mq9.common.config.limits import (
    CONNECT_BYTES_MAX,
    HEADERS_BYTES_MAX,
    PREAUTH_CONNECTIONS_PER_NETWORK_MAX,
    SUBSCRIPTION_TOKENS_MAX,
)
from tests.broker.conftest import Host
from tests.broker.hosted import Hosted
from tests.broker.socketless import SocketlessConnection
from tests.support.raw import Closed, Frame, publication


def _error(text: str) -> Frame:
    return Frame(b"-ERR", payload=f"'{text}'".encode())


def test_changed_info_waits_for_the_first_pong(hosted: Hosted) -> None:
    """A client reads exactly one PONG or error after its CONNECT."""
    client = hosted.dial()
    client.send(b'CONNECT {"verbose":false}\r\nSUB a 1\r\n')
    other = hosted.raw()
    other.pub(b"a", b"x")
    other.flush()
    hosted.on_loop(hosted.server.clients.broadcast_info)
    client.send(b"PING\r\n")
    assert [client.frame().verb for _ in range(3)] == [b"MSG", b"PONG", b"INFO"]


def test_replies_to_runs_follow_changes_of_the_subscriptions(hosted: Hosted) -> None:
    client = hosted.raw()
    for name in ("a", "b"):
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name})
    run = b"".join(
        publication(b"$mq9.AI.MSG.SEND.%b" % name, b"x", reply=b"in.%b" % name)
        for name in (b"a", b"b")
    )

    def receivers(change: bytes) -> list[bytes]:
        client.send(
            change + run + b"PING\r\n" + publication(b"$mq9.AI.MSG.SEND.a", b"x", reply=b"end")
        )
        frames = (frame for frame in iter(client.frame, None) if frame.verb != b"PONG")
        return sorted(frame.sid for frame in takewhile(lambda frame: frame.sid != b"end", frames))

    assert receivers(b"SUB end end\r\nSUB in.* all\r\n") == [b"all", b"all"]
    assert receivers(b"SUB in.b one\r\n") == [b"all", b"all", b"one"]
    assert receivers(b"UNSUB one\r\n") == [b"all", b"all"]
    assert receivers(b"UNSUB all 7\r\n") == [b"all"]
    assert receivers(b"") == []


# --- Before CONNECT ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        b"PING\r\n",
        b"PONG\r\n",
        b"SUB a 1\r\n",
        b"UNSUB 1\r\n",
        b"PUB a 1\r\nx\r\n",
        b"HPUB a 12 12\r\n",
    ],
)
def test_any_verb_before_connect_closes_the_connection(hosted: Hosted, data: bytes) -> None:
    client = hosted.dial()
    client.send(data)
    assert client.expect_closed() == [_error("Authorization Violation")]


def test_client_without_connect_gets_a_timeout(hosted: Hosted) -> None:
    client, good = hosted.dial(), hosted.raw()
    client.send(b"CONN")
    hosted.pass_time(1.9)
    good.flush()
    hosted.pass_time(0.2)
    assert client.expect_closed() == [_error("Authentication Timeout")]
    assert good.flush() == []


def test_slow_connect_does_not_extend_the_timeout(hosted: Hosted) -> None:
    client = hosted.dial()
    for byte in b'CONNECT {"verb':
        client.send(bytes([byte]))
        hosted.pass_time(0.1)
    hosted.pass_time(2)
    assert client.expect_closed() == [_error("Authentication Timeout")]


def test_length_of_connect_is_limited(hosted: Hosted) -> None:
    client = hosted.dial()
    client.send(b"CONNECT {" + b" " * CONNECT_BYTES_MAX)
    assert client.expect_closed() == [_error("maximum control line exceeded")]


def test_new_connection_replaces_the_oldest_silent_one(host: Host) -> None:
    hosted = host(max_connections=3)
    open_clients = [hosted.raw()]
    silent = [hosted.dial() for _ in range(2)]
    open_clients.append(hosted.raw())
    assert silent[0].expect_closed() == []
    open_clients.append(hosted.raw())
    assert silent[1].expect_closed() == []
    assert [client.flush() for client in open_clients] == [[], [], []]
    rejected = hosted.dial()  # reads INFO, which a client expects before anything else
    assert rejected.expect_closed() == [_error("maximum connections exceeded")]
    assert hosted.on_loop(lambda: hosted.server.clients.traffic.refused_connections) == 3


def test_silent_connections_of_a_network_replace_each_other() -> None:
    rig = SocketlessConnection()
    other = rig.open("2001:db8:0:1::1")
    silent = [
        rig.open(f"2001:db8::{number:x}")
        for number in range(PREAUTH_CONNECTIONS_PER_NETWORK_MAX + 1)
    ]
    assert [wire.is_closed for wire in (other, *silent)] == [False, True] + [
        False
    ] * PREAUTH_CONNECTIONS_PER_NETWORK_MAX


def test_closing_connection_makes_space_for_a_new_one(host: Host) -> None:
    hosted = host(max_connections=1)
    lingering = hosted.raw()
    lingering.send(b"BAD\r\n")
    assert lingering.frame() == _error("Unknown Protocol Operation")
    hosted.raw()
    assert lingering.expect_closed() == []


def test_later_connect_changes_the_options(hosted: Hosted) -> None:
    client = hosted.raw(verbose=False)
    client.send_connect(verbose=True, echo=False)
    client.send(b"SUB a 1\r\nPUB a 1\r\nx\r\n")
    assert client.flush() == [Frame(b"+OK")] * 3


# --- Publishing and subscribing ---------------------------------------------------------------------------------------


def test_publishing_to_a_broker_subject_is_rejected(hosted: Hosted) -> None:
    client = hosted.raw()
    client.pub(b"$mq9.AI.PUBLIC.LIST", b'{"event":"created"}', reply=b"r")
    assert client.flush() == [_error('Permissions Violation for Publish to "$mq9.AI.PUBLIC.LIST"')]


@pytest.mark.parametrize(
    "subject",
    [
        b"$mq9.AI.MSG.SEND.a",
        b"$mq9.AI.>",
        b"$mq9.AI.MSG.FETCH.*",
        b"$mq9.AI.PUBLIC.>",
        b"$mq9.AI.*.LIST",
    ],
)
def test_subscribing_to_commands_is_rejected(hosted: Hosted, subject: bytes) -> None:
    client = hosted.raw()
    client.sub(subject)
    client.sub(subject, b"others")
    text = f'Permissions Violation for Subscription to "{subject.decode()}"'
    assert client.flush() == [_error(text), _error(text + ' using queue "others"')]


@pytest.mark.parametrize(
    "pattern", [b">", b"$mq9.>", b"*.AI.>", b"$mq9.*.MSG.SEND.a", b"*.*.*.*.*"]
)
def test_wildcard_subscription_gets_no_commands(hosted: Hosted, pattern: bytes) -> None:
    spy, client = hosted.raw(), hosted.raw()
    spy.sub(pattern)
    spy.sub(pattern, b"q")
    spy.flush()
    client.pub(b"$mq9.AI.MSG.SEND.a", b"secret")
    client.flush()
    assert spy.flush() == []


def test_replies_to_commands_reach_no_other_client(hosted: Hosted) -> None:
    spy, client = hosted.raw(), hosted.raw()
    for pattern in (b">", b"_INBOX.>", b"_INBOX.*", b"*.*"):
        spy.sub(pattern)
        spy.sub(pattern, b"q")
    spy.flush()
    box = client.call(b"$mq9.AI.MAILBOX.CREATE")["mail_address"].encode()
    assert client.call(b"$mq9.AI.MSG.SEND." + box, b"secret")["msg_id"] == 1
    client.sub(b"_INBOX.stream")
    client.pub(
        b"$mq9.AI.MSG.FETCH." + box,
        b'{"deliver":"earliest","config":{"stream":true}}',
        reply=b"_INBOX.stream",
    )
    assert [client.frame().payload for _ in range(2)] == [b"secret", b""]
    assert spy.flush() == []


def test_reply_reaches_all_matching_subscriptions_of_its_client(hosted: Hosted) -> None:
    client, other = hosted.raw(), hosted.raw()
    other.sub(b"r.*", b"q")  # a member of another connection never gets the reply instead
    other.flush()
    expected = []
    for pattern in (b"r.*", b"r.1", b">", b"r.2"):
        expected.append(client.sub(pattern))
        client.pub(b"$mq9.AI.MAILBOX.LS", reply=b"r.1")
        client.flush()
    client.send(b"UNSUB " + expected.pop(0) + b"\r\nUNSUB " + expected.pop() + b"\r\n")
    in_group = {client.sub(b"r.*", b"q"), client.sub(b"r.*", b"q")}
    client.pub(b"$mq9.AI.MAILBOX.LS", reply=b"r.1")
    receivers = [frame.sid for frame in client.flush()]
    assert sorted(set(receivers) - in_group) == sorted(expected)
    assert len(receivers) == len(expected) + 1


@pytest.mark.parametrize("verbose", [False, True])
def test_messages_in_one_write_are_stored_and_answered(hosted: Hosted, *, verbose: bool) -> None:
    """The broker stores them together, also those before an invalid frame."""
    client = hosted.raw(verbose=verbose)
    single, group, limited = client.sub(b"r.*"), client.sub(b"g.*", b"q"), client.sub(b"l.*")
    client.send(b"UNSUB " + limited + b" 1\r\n")
    client.flush()
    hosted.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": "run"})
    subjects = (b"r.1", b"g.1", b"l.1", b"l.2", b"", b"none.1", b"r.2")
    sends = [publication(b"$mq9.AI.MSG.SEND.run", b"x", reply) for reply in subjects]
    client.send(b"".join(sends))
    frames = [client.next_frame() for _ in range(4 + verbose * len(sends))]
    replies = [
        (frame.subject, frame.sid, frame.json()["msg_id"])
        for frame in frames
        if frame.verb == b"MSG"
    ]
    assert sorted(replies) == [
        (b"g.1", group, 2),
        (b"l.1", limited, 3),
        (b"r.1", single, 1),
        (b"r.2", single, 7),
    ]
    client.send(b"".join(sends) + b"NONSENSE\r\n")
    client.expect_closed()
    assert hosted.raw().call(b"$mq9.AI.MAILBOX.INFO.run")["messages"] == 2 * len(sends)


def test_command_with_a_bad_subject_gets_a_json_error(hosted: Hosted) -> None:
    client = hosted.raw(pedantic=True)
    assert client.call(b"$mq9.AI.NO.SUCH")["code"] == "UNKNOWN_COMMAND"
    assert client.call(b"$mq9.AI.MSG.SEND." + b"x" * 3000, b"m")["code"] in {
        "INVALID_ADDRESS",
        "MAILBOX_NOT_FOUND",
    }
    assert client.flush() == []


def test_jetstream_requests_get_a_reply(hosted: Hosted) -> None:
    client = hosted.raw()
    assert client.info["jetstream"] is True
    assert b'"err_code":' in client.request(b"$JS.API.STREAM.INFO.x").payload
    assert client.request(b"$JS.other.API.STREAM.INFO.x").status == b"503", "mq9 has no domains"


def test_no_responders_reply_goes_only_to_the_requester(hosted: Hosted) -> None:
    client, other = hosted.raw(), hosted.raw()
    other.sub(b"inbox.>")
    other.flush()
    client.sub(b"inbox.*")
    client.pub(b"nobody", reply=b"inbox.1")
    assert client.flush() == [
        Frame(b"HMSG", (b"inbox.1", b"1", b"16", b"16"), b"NATS/1.0 503\r\n\r\n")
    ]
    assert other.flush() == []


def test_client_without_headers_gets_only_the_payload(hosted: Hosted) -> None:
    plain, sender = hosted.raw(headers=False, no_responders=False), hosted.raw()
    plain.sub(b"a")
    plain.flush()
    sender.pub(b"a", b"hi", header=b"NATS/1.0\r\nk: v\r\n\r\n")
    sender.flush()
    assert plain.flush() == [Frame(b"MSG", (b"a", b"1", b"2"), payload=b"hi")]


def test_queue_group_distributes_messages_evenly(hosted: Hosted) -> None:
    members = [hosted.raw() for _ in range(4)]
    for member in members:
        member.sub(b"jobs.*", b"workers")
        member.flush()
    sender = hosted.raw()
    sender.send(b"PUB jobs.x 1\r\nx\r\n" * 4000)
    sender.flush()
    counts = [len(member.flush()) for member in members]
    assert sum(counts) == 4000
    # Binomial(4000, 1/4) has a standard deviation of 27. A deviation of eight times that occurs once in
    # 10**14 runs.
    assert all(abs(count - 1000) < 8 * 28 for count in counts), counts


def test_queue_group_continues_without_a_member(hosted: Hosted) -> None:
    members = [hosted.raw() for _ in range(3)]
    for member in members:
        member.sub(b"jobs", b"workers")
        member.flush()
    sender = hosted.raw()
    members[0].close()
    members[1].send(b"UNSUB 1\r\n")
    members[1].flush()
    while hosted.on_loop(lambda: len(hosted.server.clients.sessions)) > 3:
        sender.flush()
    sender.send(b"PUB jobs 1\r\nx\r\n" * 50)
    sender.flush()
    assert (len(members[1].flush()), len(members[2].flush())) == (0, 50)


def test_subscriptions_are_limited(host: Host) -> None:
    client = host(max_subscriptions=2).raw()
    for _ in range(3):
        client.sub(b"a")
    assert client.flush() == [_error("maximum subscriptions exceeded")]
    client.pub(b"a", b"x")
    assert len(client.flush()) == 2


def test_tokens_of_all_subscriptions_are_limited(hosted: Hosted) -> None:
    """Each token can need a node of the subscription tree, so they are counted together."""
    client = hosted.raw()
    tokens = 1000
    for number in range(SUBSCRIPTION_TOKENS_MAX // tokens):
        client.sub(b".".join([b"%d" % number] * tokens))
    assert client.flush() == []
    client.sub(b"one.more")
    assert client.flush() == [_error("maximum subscriptions exceeded")]
    client.send(b"UNSUB 1\r\n")
    client.sub(b"one.more")
    assert client.flush() == []


def test_command_with_large_headers_gets_an_error(hosted: Hosted) -> None:
    client = hosted.raw()
    assert client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})["error"] == ""
    block = b"NATS/1.0\r\na: " + b"v" * HEADERS_BYTES_MAX + b"\r\n\r\n"
    client.sub(b"reply")
    frame = b"HPUB $mq9.AI.MSG.SEND.box reply %d %d\r\n%b\r\n" % (len(block), len(block), block)
    client.send(frame * 3)
    replies = [json.loads(frame.payload) for frame in client.flush()]
    assert [reply["code"] for reply in replies] == ["INVALID_REQUEST"] * 3
    assert f"a command may have {HEADERS_BYTES_MAX}" in replies[0]["error"]
    assert client.call(b"$mq9.AI.MSG.SEND.box", b"x")["error"] == ""


@pytest.mark.parametrize("name", [b"a\rb", b"a\x00b", b"a\x0bb", b"a\x7fb"])
def test_control_character_in_a_name_closes_the_connection(hosted: Hosted, name: bytes) -> None:
    for frame in (
        b"SUB %b 1\r\n",
        b"PUB %b 1\r\nx\r\n",
        b"PUB a %b 1\r\nx\r\n",
        b"SUB a %b 1\r\n",
        b"SUB a 1%b\r\n",
    ):
        client = hosted.raw()
        client.send(frame % name)
        assert client.expect_closed() == [_error("Parser Error")]


def test_closed_connection_leaves_no_subscriptions(hosted: Hosted) -> None:
    client = hosted.raw()
    for number in range(50):
        client.sub(b"a.%d.*" % number)
    client.flush()
    assert hosted.on_loop(lambda: len(hosted.server.broker.core.sublist)) == 50
    client.close()
    other = hosted.raw()
    while hosted.on_loop(lambda: len(hosted.server.clients.sessions)) > 1:
        other.flush()
    assert hosted.on_loop(lambda: len(hosted.server.broker.core.sublist)) == 0


def test_invalid_input_does_not_affect_other_clients(hosted: Hosted) -> None:
    good = hosted.raw()
    good.sub(b"a")
    for junk in (
        b"\x00" * 100 + b"\n",
        b"PUB a 99999999\r\n",
        b"HPUB a 5 1\r\n",
        b"SUB\r\n",
        b"A" * 5000,
        b"PUB a 3\r\nabcdef\r\n",
    ):
        bad = hosted.raw()
        bad.send(b"PUB a 2\r\nok\r\n" + junk)
        bad.expect_closed()
        assert [frame.payload for frame in good.flush()] == [b"ok"]


# --- Pings ------------------------------------------------------------------------------------------------------------


def test_silent_client_is_pinged_and_then_closed(host: Host) -> None:
    hosted = host(ping_interval_s=10, max_pings_out=2)
    client = hosted.raw()
    hosted.pass_time(2)  # the first ping round records that the client was active
    for _ in range(2):
        hosted.pass_time(10)
        assert client.frame() == Frame(b"PING")
    hosted.pass_time(10)
    assert client.expect_closed() == [_error("Stale Connection")]


def test_client_that_answers_pings_stays_connected(host: Host) -> None:
    hosted = host(ping_interval_s=10, max_pings_out=1)
    client = hosted.raw()
    hosted.pass_time(2)
    for _ in range(5):
        hosted.pass_time(10)
        assert client.frame() == Frame(b"PING")
        client.send(b"PONG\r\n")
        client.flush()
        hosted.pass_time(2)
    assert client.flush() == []


def test_active_client_is_not_pinged(host: Host) -> None:
    hosted = host(ping_interval_s=10)
    client = hosted.raw()
    for _ in range(20):
        hosted.pass_time(5)
        client.send(b"PUB a 1\r\nx\r\n")
        assert client.flush() == []


# --- Disconnects and deadlines ----------------------------------------------------------------------------------------


def test_disconnect_before_connect_removes_the_session(hosted: Hosted) -> None:
    client = hosted.dial()
    client.close()
    other = hosted.raw()
    while hosted.on_loop(lambda: len(hosted.server.clients.sessions)) > 1:
        other.flush()
    with pytest.raises((Closed, OSError)):
        client.frame()


def test_authentication_timeout_is_configurable(host: Host) -> None:
    hosted = host(timing=Timing(tick_s=1e6, authenticate_s=50))
    client = hosted.dial()
    hosted.pass_time(49)
    client.connect()
