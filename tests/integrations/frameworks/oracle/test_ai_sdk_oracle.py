"""The oracle for the AI SDK, whose chats run in sdk/js/conformance/ai-sdk-oracle.js."""

import json
import subprocess

import pytest

from sdk.conformance.document_programs import source
from tests.cli.conftest import environment
from tests.integrations.frameworks.oracle.chats import SECRET, Chat, SeededModel
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900, func_only=True)]


@pytest.mark.parametrize(
    "seeds",
    [pytest.param([3, 8], id="two"), pytest.param(range(40), id="many", marks=pytest.mark.long)],
)
def test_ai_sdk_chat_is_the_same_as_without_mq9(seeds: range, shared_server: ServerProcess) -> None:
    chats = [
        vars(chat) | {"prompts": [f"{each} Chat {chat.seed}." for each in chat.prompts]}
        for chat in map(Chat, seeds)
    ]
    with SeededModel() as model:
        order = json.dumps(
            {"url": shared_server.url, "models": model.url, "secret": SECRET, "chats": chats}
        )
        lines = subprocess.check_output(
            ["node", "conformance/ai-sdk-oracle.js", order], cwd=source("js"), env=environment()
        )
    outcomes = [json.loads(line) for line in lines.splitlines()]
    for seed, (right, warm, cold) in zip(seeds, outcomes, strict=True):
        assert warm == right, seed
        assert cold == right, seed
    assert any(right["questions"] for right, _, _ in outcomes)


def test_ai_sdk_tools_keep_their_values() -> None:
    subprocess.run(
        ["node", "conformance/ai-sdk-values.js"], cwd=source("js"), env=environment(), check=True
    )


def test_ai_sdk_worker_warns_of_what_differs() -> None:
    subprocess.run(
        ["node", "conformance/ai-sdk-warnings.js"], cwd=source("js"), env=environment(), check=True
    )
