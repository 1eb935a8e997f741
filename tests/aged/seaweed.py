"""SeaweedFS from conda-forge: a real S3 server, which uses only the loopback interface."""

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.aged.waiting import wait_for
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.releases import ROOT
from tests.support.s3 import CREDENTIALS

BUCKETS: Final = ("history", "replica", "backups")
_PREFIX: Final = ROOT / "build/seaweedfs"
_LOOPBACK: Final = "0100007F"  # as /proc/net shows it


def _program() -> str:
    """Return the path of `weed`, and install it if necessary."""
    if found := shutil.which("weed") or shutil.which("weed", path=_PREFIX / "bin"):
        return found
    if not shutil.which("micromamba"):
        pytest.skip("SeaweedFS needs `weed` or `micromamba` in PATH")
    create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(_PREFIX)]
    source = ["--override-channels", "--channel", "conda-forge", "seaweedfs=4.18"]
    subprocess.run([*create, *source], check=True)
    return str(_PREFIX / "bin/weed")


class Seaweed:
    """A server with the data in `directory`. `variables` are for its clients."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        command = [_program(), "server", "-s3", f"-dir={directory}"]
        command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        command += ["-master.peers=none", "-s3.port.iceberg=0", "-volume.preStopSeconds=0"]
        command += ["-volume.max=100", "-master.volumeSizeLimitMB=1000"]
        for service in ("master", "volume", "filer", "s3"):
            port, grpc_port = free_ports(2)
            command += [f"-{service}.port={port}", f"-{service}.port.grpc={grpc_port}"]
        url = f"http://127.0.0.1:{port}"
        self.variables = {**CREDENTIALS, "AWS_ENDPOINT_URL": url, "NO_PROXY": "*", "no_proxy": "*"}
        environment = {**CREDENTIALS, "HOME": str(directory)}
        self.process = Process(command, directory.with_suffix(".log"), environment)
        self.client: Any = boto3.client(
            "s3",
            endpoint_url=url,
            region_name=CREDENTIALS["AWS_DEFAULT_REGION"],
            aws_access_key_id=CREDENTIALS["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
            config=Config(proxies={}, retries={"total_max_attempts": 1}),
        )

    def start(self) -> None:
        self._directory.mkdir(exist_ok=True)
        self.process.spawn()
        wait_for("SeaweedFS to start", self._create_buckets)
        self.check_sockets()

    def _create_buckets(self) -> bool:
        assert self.process.running, self.process.log[-2000:]
        with suppress(BotoCoreError, ClientError):
            existing = {each["Name"] for each in self.client.list_buckets().get("Buckets", ())}
            for bucket in set(BUCKETS) - existing:
                self.client.create_bucket(Bucket=bucket)
            return True
        return False

    def keys(self, bucket: str) -> list[str]:
        listing = self.client.list_objects_v2(Bucket=bucket)
        return [each["Key"] for each in listing.get("Contents", ())]

    def check_sockets(self) -> None:
        """Fail if the server listens or has connected anywhere but on loopback."""
        files = {
            Path(os.path.realpath(each)).name
            for each in Path(f"/proc/{self.process.pid}/fd").iterdir()
        }
        tables = (Path("/proc/net", name) for name in ("tcp", "tcp6", "udp", "udp6"))
        rows = [
            row.split() for each in tables if each.exists() for row in each.read_text().splitlines()
        ]
        addresses = {row[1].partition(":")[0] for row in rows if f"socket:[{row[9]}]" in files}
        assert addresses == {_LOOPBACK}, addresses
