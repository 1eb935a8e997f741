"""Backs up all pods of a release to an S3-compatible store. The CronJob of the chart runs this program in the image of mq9.

The data is in the volumes of the pods, and LMDB needs the same process ids as the server. Therefore `mq9 backup` runs in the
containers of the servers, as with `kubectl exec`: this program asks the Kubernetes API to start it there.

In a cluster, these commands copy the same moment, as with `mq9 cluster backup`. `status.json` is written last, so only a backup
that has this file is complete. A pod that is down is left out, if the others have all its data.
"""

import argparse
import json
import os
import ssl
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import compress
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from websockets.exceptions import InvalidStatus, WebSocketException
from websockets.sync.client import ClientConnection, connect

from broker_node.maintenance.backup_moment import Part, back_up_parts, finish_parts, remote_part
from mq9.errors import Mq9Error, error

PROTOCOL: Final = "v4.channel.k8s.io"  # the first byte of each message is the number of its channel
# for each command, so that one handshake without a reply does not end the whole backup
CONNECT_ATTEMPTS: Final = 3
STDIN, STDOUT, STDERR, RESULT = 0, 1, 2, 3
STATUS: Final = ["mq9-entrypoint", "cluster", "status", "--json"]
# Brokers stream their data, unless a directory is given. The small copy of a meta node is on its
# volume. An interrupted backup leaves its files behind, which the next one deletes.
BACK_UP: Final = """
data=$1 target=$2 directory=${3#--directory=}
export TMPDIR="${directory:-$(dirname "$data")}"
shift 3
[ -w "$TMPDIR" ] || { echo "$TMPDIR is not a writable directory" >&2; exit 1; }
rm -rf "$TMPDIR"/mq9-backup-*
exec mq9-entrypoint backup "$data" "$target" ${directory:+"--stage-dir=$directory"} "$@"
"""
# This runs in a broker's pod, which can have the previous release during an upgrade.
FINISH: Final = """
import sys
from mq9.common.net import s3, s3_client
bucket, key = s3.split(sys.argv[1])
request = {"Bucket": bucket, "Key": key, "Body": sys.argv[2].encode()}
s3_client.S3Client().call("put_object", **request)
"""


def say(text: str) -> None:
    """Add text to the log of the job."""
    sys.stdout.write(text)
    sys.stdout.flush()


class PodError(OSError):
    """A command in a pod has failed, or has not started."""


class Command:
    """A command that runs in a pod. Its errors go to standard error. The methods raise PodError if it fails."""

    def __init__(self, pod: str, stream: ClientConnection) -> None:
        self.pod = pod
        self._stream = stream
        self._output = self._result = b""

    def write(self, data: bytes) -> None:
        with suppress(WebSocketException):  # the command has ended, and `read_line` reports why
            self._stream.send(bytes([STDIN]) + data)

    def read_line(self) -> bytes:
        """The next line of the output; empty after the last one."""
        while b"\n" not in self._output and self._receive():
            pass
        line, end, self._output = self._output.partition(b"\n")
        return line + end

    def _receive(self) -> bool:
        """Wait for the next message. False: the command has ended."""
        try:
            data = self._stream.recv(decode=False)
        except OSError, WebSocketException:
            status: dict[str, Any] = json.loads(self._result or b"{}")
            if status.get("status") != "Success":
                reason = status.get("message", "the connection ended before the command")
                raise PodError(f"{self.pod}: {reason}") from None
            return False
        channel, content = data[0], data[1:]
        if channel == STDOUT:
            self._output += content
        elif channel == STDERR:
            sys.stderr.write(content.decode(errors="replace"))
        elif channel == RESULT:
            self._result += content
        return True


class Pods:
    """The pods of a namespace. `account` is the directory with the token of the service account."""

    def __init__(self, namespace: str, account: Path) -> None:
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        address = f"[{host}]" if ":" in host else host
        self._url = f"wss://{address}:{os.environ['KUBERNETES_SERVICE_PORT']}/api/v1/namespaces/{namespace}/pods"
        self._token = account / "token"  # Kubernetes replaces the token every hour
        self._tls = ssl.create_default_context(cafile=str(account / "ca.crt"))

    @contextmanager
    def start(
        self, pod: str, container: str, command: list[str], *, has_input: bool = False
    ) -> Iterator[Command]:
        """Start a command in a container. Raises PodError if that fails."""
        channels = [(name, "1") for name in ("stdout", "stderr", *(["stdin"] if has_input else []))]
        query = [("container", container), *channels, *(("command", word) for word in command)]
        with self._connect(pod, urlencode(query)) as stream:
            yield Command(pod, stream)

    @contextmanager
    def _connect(self, pod: str, query: str) -> Iterator[ClientConnection]:
        headers = {"Authorization": f"Bearer {self._token.read_text().strip()}"}
        with ExitStack() as stack:
            for attempts_left in reversed(range(CONNECT_ATTEMPTS)):
                # The proxy of the store is not for the Kubernetes API. A backup can be silent for
                # hours.
                try:
                    stream = stack.enter_context(
                        connect(
                            f"{self._url}/{pod}/exec?{query}",
                            ssl=self._tls,
                            additional_headers=headers,
                            subprotocols=[PROTOCOL],
                            proxy=None,
                            max_size=None,
                            ping_timeout=None,  # type: ignore[list-item]  # Subprotocol is a str
                        )
                    )
                except (OSError, WebSocketException) as failure:
                    if not attempts_left or (
                        isinstance(failure, InvalidStatus) and failure.response.status_code < 500
                    ):
                        raise PodError(f"{pod}: {failure}") from failure
                    say(f"{pod}: {failure}; trying again\n")
                else:
                    yield stream
                    return

    def run(self, pod: str, container: str, command: list[str]) -> str:
        """Run a command in a container and return its output. Raises PodError if it fails."""
        with self.start(pod, container, command) as started:
            return b"".join(iter(started.read_line, b"")).decode()


def backup_command(variable: str, target: str, directory: str, *options: str) -> list[str]:
    """Backs up the directory in an environment variable. `directory` is for the copy. An empty argument could get lost."""
    return [
        "sh",
        "-c",
        f'set -- "${variable}" "$@"{BACK_UP}',
        "sh",
        target,
        f"--directory={directory}",
        *options,
    ]


def read_status(pods: Pods, brokers: list[str]) -> Any:
    """Return the status of the cluster, from the first of these pods that runs."""
    for pod in brokers[:-1]:
        with suppress(PodError):
            return json.loads(pods.run(pod, "broker", STATUS))
    return json.loads(pods.run(brokers[-1], "broker", STATUS))


def start_part(stack: ExitStack, pods: Pods, pod: str, container: str, command: list[str]) -> Part:
    """Start `mq9 backup --part`. The part of a pod that is down fails at its first step."""
    try:
        started = stack.enter_context(pods.start(pod, container, command, has_input=True))
    except PodError as failure:
        absence = error("UNAVAILABLE", reason=str(failure))

        def fail(*_: object) -> None:
            raise absence

        return fail
    return remote_part(pod, started.write, started.read_line)


def write_status(pods: Pods, target: str, brokers: list[str], cluster: object) -> None:
    """Mark the backup of these brokers as complete."""
    summary = json.dumps({"brokers": brokers, "cluster": cluster})
    pods.run(brokers[0], "broker", ["python", "-c", FINISH, f"{target}/status.json", summary])


def back_up_cluster(pods: Pods, options: argparse.Namespace, target: str, flags: list[str]) -> None:
    """Back up the brokers, and the meta node with the newest log."""
    status = read_status(pods, options.broker)
    commands = {
        (pod, "broker"): backup_command(
            "MQ9_DATA_DIR", f"{target}/{pod}", options.directory, "--part", *flags
        )
        for pod in options.broker
    }
    for node in status["meta"]:
        if node["role"] != "unreachable":
            commands[node["node"], "meta"] = backup_command(
                "MQ9_META_DATA_DIR", f"{target}/meta", "", "--part", *flags
            )
    with ExitStack() as stack:
        parts = [start_part(stack, pods, *place, command) for place, command in commands.items()]
        results = back_up_parts(parts, warn=lambda line: say(f"{line}\n"))
        for result in filter(None, results):
            say(f"{result['target']}: {result['size']} bytes\n")
        write_status(pods, target, list(compress(options.broker, results)), status["cluster"])
        finish_parts(parts, results)


def back_up_single(pods: Pods, options: argparse.Namespace, target: str, flags: list[str]) -> None:
    """Back up a server that is no cluster."""
    for pod in options.broker:
        command = backup_command("MQ9_DATA_DIR", f"{target}/{pod}", options.directory, *flags)
        say(pods.run(pod, "broker", command))
    write_status(pods, target, options.broker, None)


def main() -> None:
    """Create one complete backup. Each one has its own prefix, because `mq9 backup` never replaces files."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "target", help="s3://BUCKET/PREFIX; each backup gets its time as another part of the prefix"
    )
    parser.add_argument("--namespace", required=True)
    parser.add_argument(
        "--broker", action="append", required=True, help="name of a pod; repeat the option for each"
    )
    parser.add_argument("--cluster", action="store_true", help="also back up the meta service")
    parser.add_argument(
        "--directory",
        default="",
        help="where brokers copy their data before the upload; default: they stream it",
    )
    parser.add_argument("--deadline", help="seconds after which the commands in the pods give up")
    parser.add_argument(
        "--account", type=Path, default=Path("/var/run/secrets/kubernetes.io/serviceaccount")
    )
    options = parser.parse_args()
    pods = Pods(options.namespace, options.account)
    target = f"{options.target.rstrip('/')}/{time.strftime('%Y-%m-%dT%H-%M-%SZ', time.gmtime())}"
    # Kubernetes ends this job at its deadline, but not the commands that it has started.
    flags = [f"--deadline={options.deadline}"] if options.deadline else []
    try:
        (back_up_cluster if options.cluster else back_up_single)(pods, options, target, flags)
    except PodError as failure:
        sys.exit(str(failure))
    except Mq9Error as failure:
        sys.exit(failure.text)
    say(f"complete: {target}\n")


if __name__ == "__main__":
    main()
