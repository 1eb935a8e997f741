"""The real Kafka, from its packages for Maven: the reference for the replies of mq9."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.interop.programs import COPY_JARS, JVM, MAVEN, Program, prepare
from tests.support.ports import free_ports
from tests.support.process import Process

SERVER = Program(
    "Kafka",
    "server",
    ("mvn", "java"),
    ((*MAVEN, COPY_JARS, "-DoutputDirectory={build}/lib"),),
    command=("java", *JVM, "-Xmx512m", "-cp", "{build}/lib/*"),
    root=Path(__file__).parent,
)
CLUSTER_ID = "bXE5LWRpZmZlcmVudGlhbA"
FORMAT_S = 120
CONFIG = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{controller}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
controller.listener.names=CONTROLLER
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
group.initial.rebalance.delay.ms=0
log.dirs={data}
message.max.bytes={batch_bytes}
"""


@contextmanager
def started(directory: Path, batch_bytes: int) -> Iterator[str]:
    """One node on the loopback address. It needs some seconds until it listens at the returned address."""
    java, config, (port, controller) = (
        prepare(SERVER),
        directory / "kafka.properties",
        free_ports(2),
    )
    config.write_text(
        CONFIG.format(
            port=port, controller=controller, data=directory / "kafka", batch_bytes=batch_bytes
        )
    )
    formatting = [
        *java,
        "kafka.tools.StorageTool",
        "format",
        "--cluster-id",
        CLUSTER_ID,
        "--config",
        str(config),
    ]
    subprocess.run(formatting, check=True, capture_output=True, timeout=FORMAT_S)
    process = Process(
        [*java, "kafka.Kafka", str(config)], directory / "kafka.log", dict(os.environ)
    )
    process.spawn()
    try:
        process.drain_output()
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
