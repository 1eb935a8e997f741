"""The rule for addresses and URLs. These tests open no connection and resolve no name."""

import pytest

from mq9.common.config.settings import resolve
from mq9.common.net.networks import check_url, is_allowed, parse_networks
from mq9.errors import Mq9Error

NOT_PUBLIC = """
    0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.1 100.127.255.255 127.0.0.1 127.255.0.9 169.254.0.1 169.254.169.254 168.63.129.16 172.16.0.1
    172.31.255.255 192.0.0.192 192.0.2.1 192.168.1.1 198.18.0.1 203.0.113.1 224.0.0.1 240.0.0.1 255.255.255.255
    :: ::1 ::127.0.0.1 ::ffff:127.0.0.1 ::ffff:a9fe:a9fe ::ffff:0:10.0.0.1 64:ff9b::10.0.0.1 64:ff9b:1::1 100::1 2001::1
    2001:db8::1 2002:7f00:1:: fc00::1 fd00:ec2::254 fe80::1 fe80::1%eth0 fec0::1 ff02::1 localhost 127.1 2130706433
"""
PUBLIC = "1.1.1.1 9.255.255.255 11.0.0.0 100.128.0.0 172.15.255.255 172.32.0.0 223.255.255.255 2606:4700::1111 64:ff9b::1.1.1.1"


def test_only_public_addresses_are_allowed() -> None:
    assert [address for address in NOT_PUBLIC.split() if is_allowed(address, ())] == []
    assert [address for address in PUBLIC.split() if not is_allowed(address, ())] == []


def test_setting_allows_exactly_its_networks() -> None:
    allowed = parse_networks(" 10.0.0.7/8, LocalHost,fc00::/8,", "--flag")
    found = [address for address in NOT_PUBLIC.split() if is_allowed(address, allowed)]
    assert found == [
        "10.0.0.1",
        "127.0.0.1",
        "::1",
        "::ffff:127.0.0.1",
        "64:ff9b::10.0.0.1",
        "fc00::1",
    ]
    with pytest.raises(
        Mq9Error, match=r"--webhook-networks must contain IP addresses or networks .*not 'true'"
    ):
        resolve({"webhook_networks": "true"}, {})


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("", "must begin with https://"),
        ("example.org/hook", "must begin with https://"),
        ("file:///hook", "must begin with https://"),
        ("https://", "invalid host"),
        ("https://example.org:99999/", "invalid host or port"),
        ("https://[::1/", "invalid host or port"),
        ("https://user:secret@example.org/", "user or a password"),
        ("https://example.org/\r\nsecret: 1", "control character"),
        ("https://example.org\\@10.0.0.1/", "backslash"),
        ("http://LOCALHOST./", "not a public address; .* --flag"),
        ("http://app.localhost:80/", "not a public address"),
        ("http://10.0.0.1/secret", "not a public address"),
        ("http://[::ffff:127.0.0.1]/", "not a public address"),
        ("http://0x7f.1/", "invalid IP address"),
        ("http://2130706433/", "invalid IP address"),
        pytest.param("https://example.org/" + "x" * 2048, "more than 2048 characters", id="long"),
    ],
)
def test_wrong_urls(url: str, problem: str) -> None:
    with pytest.raises(Mq9Error, match=problem) as raised:
        check_url(url, (), "--flag")
    assert "secret" not in raised.value.text


@pytest.mark.parametrize(
    "url",
    [
        "HTTPS://Example.org",
        "http://1.1.1.1:8080/a?b=c#d",
        "https://bücher.example/ü",
        "http://localhost",
    ],
)
def test_correct_urls(url: str) -> None:
    check_url(url, parse_networks("127.0.0.1", "--flag"), "--flag")
