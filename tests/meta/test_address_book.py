"""The address book, with a name server that the test controls."""

import socket
import subprocess
import sys

import pytest

from mq9.common.config.limits import EARLIER_ADDRESS_PAUSE_S, LOOKUP_FRESH_S, LOOKUP_WAIT_S
from mq9.common.net.address_book import ADDRESSES_FILE, AddressBook, Route

OLD, NEW = ("10.0.0.1",), ("10.0.0.2",)
NO_SUCH_NAME = socket.gaierror(socket.EAI_NONAME, "no such name")


class ManualNames:
    """A book whose look-ups end when the test answers them."""

    def __init__(self, directory=None):
        self.now_s = 0.0
        self.open_lookups = []
        self.book = AddressBook(
            directory, lambda _, on_result: self.open_lookups.append(on_result), lambda: self.now_s
        )

    def look_up(self, result):
        """Returns the route of an attempt whose look-up has this result."""
        self.now_s += LOOKUP_WAIT_S
        self.book.ask("host")
        self.open_lookups.pop()(result)
        return self.book.route("host")


@pytest.fixture
def names(tmp_path):
    """The host has been reached at OLD."""
    names = ManualNames(tmp_path)
    names.book.on_worked(names.look_up(OLD))
    return names


@pytest.mark.parametrize("code", [socket.EAI_NONAME, socket.EAI_AGAIN, socket.EAI_FAIL])
def test_error_of_the_name_server_keeps_the_address(names, code):
    names.book.on_failed(names.book.route("host"))
    assert names.look_up(socket.gaierror(code, "failed")).ips == OLD


def test_outage_is_logged_once(names, caplog):
    names.look_up(NO_SUCH_NAME)
    names.look_up(NO_SUCH_NAME)
    [message] = caplog.messages
    assert message.startswith("cannot look up host")


def test_silent_name_server_gets_one_question_and_one_wait(names):
    waits_s = []
    for _ in range(50):
        names.now_s += 1
        waits_s.append(names.book.ask("host")[1])
        assert names.book.route("host").ips == OLD
    assert waits_s == [LOOKUP_WAIT_S] + [0] * 49
    [on_result] = names.open_lookups
    on_result(NEW)
    assert names.book.route("host").ips == NEW


def test_name_that_never_had_an_address_raises_the_reason():
    names = ManualNames()
    with pytest.raises(TimeoutError, match="has not answered for host"):
        names.book.route("host")
    with pytest.raises(socket.gaierror, match="no such name"):
        names.look_up(NO_SUCH_NAME)


@pytest.mark.parametrize("host", ["10.0.0.1", "::1", "fe80::1%lo"])
def test_ip_address_needs_no_name_server(host):
    names = ManualNames()
    assert names.book.find_blocking(host) == Route(host, (host,))
    assert not names.open_lookups


def test_new_answer_is_used_by_the_same_attempt(names):
    assert names.look_up(NEW).ips == NEW


def test_wrong_answer_does_not_replace_the_address_that_worked(names):
    names.book.on_failed(names.look_up(NEW))
    route = names.look_up(NEW)
    assert route.ips == OLD
    assert not names.book.is_fresh(route)


def test_former_address_is_rarely_tried(names):
    names.book.on_failed(names.book.route("host"))
    names.book.on_failed(names.look_up(NEW))
    assert names.look_up(NEW).ips == NEW
    names.now_s += EARLIER_ADDRESS_PAUSE_S
    assert names.look_up(NEW).ips == OLD


def test_former_address_is_forgotten_when_the_new_one_works(names):
    route = names.look_up(NEW)
    names.book.on_worked(route)
    names.book.on_failed(route)
    names.now_s += EARLIER_ADDRESS_PAUSE_S
    assert names.look_up(NO_SUCH_NAME).ips == NEW


def test_each_address_of_a_name_gets_to_be_the_first():
    names = ManualNames()
    names.book.on_failed(names.look_up(OLD + NEW))
    assert names.look_up(OLD + NEW).ips == NEW + OLD


@pytest.mark.anyio
async def test_route_continues_after_an_address_that_refuses():
    async def connect(ip):
        if ip in OLD:
            raise ConnectionRefusedError
        return ip

    assert await Route("host", OLD + NEW).connect(connect) == NEW[0]
    with pytest.raises(ConnectionRefusedError):
        await Route("host", OLD).connect(connect)


def test_refresh_asks_only_for_an_old_answer(names):
    names.book.refresh("host")
    assert names.book.is_fresh(Route("host", OLD))
    assert not names.open_lookups
    names.now_s += LOOKUP_FRESH_S
    names.book.refresh("host")
    assert not names.book.is_fresh(Route("host", OLD))
    assert len(names.open_lookups) == 1


def test_next_process_has_the_addresses(names, tmp_path):
    names.book.save()
    assert ManualNames(tmp_path).look_up(NO_SUCH_NAME).ips == OLD


def test_forgotten_name_leaves_the_file(names, tmp_path):
    names.book.keep_only({"another"})
    names.book.save()
    assert "host" in (tmp_path / ADDRESSES_FILE).read_text(), "it has just been dialled"
    names.now_s += LOOKUP_FRESH_S
    names.book.keep_only({"another"})
    names.book.save()
    assert (tmp_path / ADDRESSES_FILE).read_text() == "{}"


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\0" * 64,
        b"[1]",
        b'{"\xff": 1}',
        b'{"host": {"answer": ["10.0.0.1"], "wor',
        b'{"host": {"answer": ["elsewhere"], "worked": ["elsewhere"]}}',
        b'{"host": {"answer": ["10.0.0.1"], "worked": []}}',
    ],
)
def test_corrupt_file_is_ignored_and_replaced(tmp_path, content):
    (tmp_path / ADDRESSES_FILE).write_bytes(content)
    names = ManualNames(tmp_path)
    with pytest.raises(socket.gaierror):
        names.look_up(NO_SUCH_NAME)
    names.look_up(NEW)
    names.book.save()
    assert ManualNames(tmp_path).book.route("host").ips == NEW


def test_failed_write_keeps_the_file_and_is_repeated(names, tmp_path, caplog):
    names.book.save()
    obstacle = (tmp_path / ADDRESSES_FILE).with_suffix(".new")
    obstacle.mkdir()
    names.look_up(NEW)
    names.book.save()
    names.book.save()
    assert len(caplog.messages) == 1
    assert ManualNames(tmp_path).book.route("host").ips == OLD
    obstacle.rmdir()
    names.book.save()
    assert ManualNames(tmp_path).book.route("host").ips == NEW


@pytest.mark.slow
def test_lookup_that_never_ends_does_not_keep_the_process():
    program = """
import asyncio, socket, threading
from mq9.common.net.address_book import AddressBook
socket.getaddrinfo = lambda *_, **__: threading.Event().wait()
try:
    asyncio.run(AddressBook().find("host"))
except TimeoutError as failure:
    print(failure)
"""
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True
    )
    assert "has not answered" in ended.stdout
