"""The JAR of the Java client in a service of Spring Boot: spring/Shop.java."""

import os
import subprocess
from pathlib import Path
from typing import Final

import pytest

import mq9
from sdk.conformance.sdks import JAVA_PACKAGE
from tests.interop.programs import COPY_JARS, JVM, MAVEN, Program, directory, prepare
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240, func_only=True)]

SPRING: Final = Program(
    "Spring Boot",
    "spring",
    ("mvn", "javac", "java"),
    ((*MAVEN, COPY_JARS, "-DoutputDirectory={build}/lib"),),
    root=Path(__file__).parent,
)


@pytest.fixture
def shop(tmp_path: Path) -> list[str]:
    """The command of the compiled service."""
    prepare(JAVA_PACKAGE)
    prepare(SPRING)
    jar = directory(JAVA_PACKAGE) / "source" / "target" / f"mq9-{mq9.__version__}.jar"
    class_path = os.pathsep.join(map(str, [jar, directory(SPRING) / "lib" / "*", tmp_path]))
    source = directory(SPRING) / "source" / "Shop.java"
    subprocess.run(["javac", "-cp", class_path, "-d", tmp_path, source], check=True)
    return ["java", *JVM, "-cp", class_path, "Shop"]


def test_java_steps_end_when_spring_shuts_down(shop: list[str], server: ServerProcess) -> None:
    env = {**os.environ, "MQ9_URL": server.url}
    with mq9.connect_sync(server.url) as client:
        boxes = [client.mailbox_create(name, public=True) for name in ("orders", "refunds")]
        tasks = [client.submit(box, "20 EUR") for box in boxes]
        with subprocess.Popen(shop, env=env, stdout=subprocess.PIPE, text=True) as service:
            try:
                assert service.stdout is not None
                lines = sorted(service.stdout.readline().strip() for _ in range(3))
                assert lines == ["begins", "begins", "ready"]
                service.terminate()
                service.wait()
            finally:
                service.kill()

        statuses = [task.status() for task in tasks]
        assert [(each.result, each.attempt) for each in statuses] == [("receipt", 1)] * 2
