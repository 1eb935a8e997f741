"""Each adapter with a real model. It needs `llama-server` of llama.cpp, and a small chat model as a file in MQ9_TEST_GGUF."""

import os
import shutil
import subprocess
from collections.abc import Iterator

import pytest

import mq9
from tests.integrations.frameworks.conftest import AgentUnderTest
from tests.integrations.frameworks.watching import page_of
from tests.support.ports import free_ports

SERVER, MODEL = shutil.which("llama-server"), os.environ.get("MQ9_TEST_GGUF")
pytestmark = [
    pytest.mark.long,
    pytest.mark.anyio,
    pytest.mark.skipif(not (SERVER and MODEL), reason=__doc__),
]
TOKENS_MAX = 24


@pytest.fixture(scope="module")
def llama() -> Iterator[str]:
    (port,) = free_ports(1)
    command = [
        str(SERVER),
        "--model",
        str(MODEL),
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--threads",
        "1",
        "-c",
        "2048",
    ]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("listening on" in line for line in server.stderr or ()), (
                "llama-server does not start"
            )
            yield f"http://127.0.0.1:{port}/v1"
        finally:
            server.kill()


async def test_conversation_with_a_real_model(stage: AgentUnderTest, llama: str) -> None:
    options = {"models": llama, "has_no_tools": True, "max_tokens": TOKENS_MAX}
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    inputs = []
    for text in ("Write one sentence about tea.", "Write one sentence about coffee."):
        stage.start(**options)
        task = await stage.submit(text, **talk)
        result, usage = await task.result(), (await task.status()).usage
        assert result.strip()
        assert (await page_of(task), usage.model_calls, 0 < usage.output_tokens <= TOKENS_MAX) == (
            result,
            1,
            True,
        )
        inputs.append(usage.input_tokens)
    assert 0 < inputs[0] < inputs[1] - 5  # the second request has the first turn

    too_long = await stage.submit("tea " * 5000)
    with pytest.raises(mq9.TaskFailed, match="context"):
        await too_long.result()
    assert (await too_long.status()).attempt == 1
