"""The example of docs/connect/kafka.md."""

from pathlib import Path

import pytest

from tests.conftest import MakeServer
from tests.docs.code_blocks import ROOT, run_page


@pytest.mark.slow
def test_consumer_reads_the_order(start_server: MakeServer, tmp_path: Path) -> None:
    server = start_server(kafka_port=0, monitor_port=0)
    page = tmp_path / "kafka.md"
    page.write_text(
        (ROOT / "docs" / "connect" / page.name)
        .read_text()
        .replace("127.0.0.1:9092", server.kafka_address)
    )
    run_page(page, server, tmp_path)
