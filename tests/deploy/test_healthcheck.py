"""`mq9-healthcheck` against prepared replies. test_image.py runs it against real servers."""

import socket
import subprocess

import pytest

from tests.deploy.composition import HEALTHCHECK

TIMEOUT_S = 60


def _check(reply: bytes | None, *arguments: str, host: str = "127.0.0.1") -> tuple[bytes, int, str]:
    """The request, the exit code and the reason. Without a reply, the connection stays open."""
    try:
        listener = socket.create_server(
            (host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET
        )
    except OSError:
        pytest.skip(f"this machine has no address {host}")
    listener.settimeout(TIMEOUT_S)
    prefix = "MQ9_META_MONITOR" if "meta" in arguments else "MQ9_MONITOR"
    # With this PATH, the check can start no other program.
    env = {
        "PATH": "/nonexistent",
        f"{prefix}_HOST": host,
        f"{prefix}_PORT": str(listener.getsockname()[1]),
    }
    with (
        listener,
        subprocess.Popen(
            [HEALTHCHECK, *arguments], env=env, stderr=subprocess.PIPE, text=True
        ) as check,
    ):
        connection, _ = listener.accept()
        with connection, connection.makefile("rb") as lines:
            request = b"".join(iter(lines.readline, b"\r\n"))
            if reply is not None:
                connection.sendall(reply)
                connection.shutdown(socket.SHUT_WR)
            reason = check.communicate(timeout=TIMEOUT_S)[1]
        return request, check.returncode, reason


@pytest.mark.parametrize(("host", "header"), [("127.0.0.1", b"127.0.0.1"), ("::1", b"[::1]")])
@pytest.mark.parametrize(
    ("line", "path"), [("broker", b"/healthz"), ("meta --in-sync", b"/healthz?in-sync=true")]
)
def test_status_200_is_healthy(line: str, path: bytes, host: str, header: bytes) -> None:
    request, code, reason = _check(b"HTTP/1.0 200 OK\r\n\r\n{}", *line.split(), host=host)
    assert request.startswith(b"GET %s HTTP/1.0\r\nHost: %s:" % (path, header))
    assert (code, reason) == (0, "")


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (
            b'HTTP/1.0 503 Unavailable\r\nContent-Length: 200 \r\n\r\n{\n"error": "draining"}',
            ': {\n"error": "draining"}\n',
        ),
        (b"HTTP/1.1 403 Forbidden\r\n\r\n", ": HTTP/1.1 403 Forbidden\n"),
        (b"", "closed the connection without a reply\n"),
        pytest.param(None, "within 4 s\n", marks=pytest.mark.slow),
    ],
    ids=["body", "status", "closed", "silent"],
)
def test_failure_has_a_reason(reply: bytes | None, expected: str) -> None:
    _, code, reason = _check(reply, "broker")
    assert (code, reason.startswith("mq9-healthcheck: broker: "), reason.endswith(expected)) == (
        1,
        True,
        True,
    ), reason


def test_variable_of_a_kubernetes_service_is_no_port() -> None:
    """The address is not valid, so the check reports its port without a connection."""
    env = {"MQ9_MONITOR_PORT": "tcp://10.0.0.7:80", "MQ9_MONITOR_HOST": "::1::"}
    done = subprocess.run(
        [HEALTHCHECK, "broker"],
        env=env,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert "cannot connect to [::1::]:8222" in done.stderr


@pytest.mark.parametrize(
    ("argument", "expected"), [("server", "usage: "), ("broker", "the monitoring port is -1")]
)
def test_wrong_use_is_not_healthy(argument: str, expected: str) -> None:
    env = {"MQ9_MONITOR_PORT": "-1"}
    done = subprocess.run(
        [HEALTHCHECK, argument],
        env=env,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert (done.returncode, expected in done.stderr) == (1, True)
