"""A line with the name of a file, and its content: it is refused with a reason, or the registry can judge each of its agents."""

from contextlib import suppress

import msgspec

from broker_node.registry.flatten import flatten
from broker_node.registry.requests import parse_agent
from mq9.cards.agent_definitions import definitions, next_page
from mq9.common.files.text_files import decode_text
from mq9.errors import RequestError

SEEDS = [
    b'a.json\n{"name":"a","protocolVersion":"1.0","mailbox":"mq9://h/b~c","skills":[{"id":"s","tags":["x"]}],"token":"t"}',
    (
        b'a.json\n{"servers":[{"server":{"name":"a/b","description":"c"},"_meta":{"io.modelcontextprotocol.registry/official":'
        b'{"isLatest":true,"status":"deprecated"}}}],"metadata":{"nextCursor":"n"}}'
    ),
    b'\n{"result":{"tools":[{"name":"a","inputSchema":{"type":"object"}},{"function":{"name":"b","parameters":{}}}]}}',
    b'a.json\n{"entries":[{"identifier":"a","url":"https://u@h/","data":{"protocolVersion":"1","name":"b"}}]}',
    b'a.jsonl\n{"mailbox":"a","ttl":5,"payload":"b","agent_card":{}}\n{"name":"c","agent_info":"{\\"name\\":\\"c\\"}"}\n',
    b'a.jsonc\n```\n{"agent":{"a":{"prompt":"b","disable":false,}, /* c */ "root":{"model":"m"}}} // d\n```',
    b'agents.yaml\na: &x\n  role: >\n    b\n  goal: !!str 1\nc:\n  <<: *x\n  tags: [d, 2, "\\U000000e9"]\n---\n- e: {role: f}\n',
    b"a.yml\nmetadata:\n  name: a\nspec:\n  description: b\n  team:\n    members:\n    - config: {name: c, instructions: d}\n",
    b"tasks.yaml\na:\n  description: b\n  expected_output: c\n",
    b'a.toml\nname = "a"\nversion = 2026-01-02\n[[agents]]\nrole = """b"""\ntools = [{description = "c"}]\nttl = 1.5\n',
    b"a/AGENT.md\n---\nName: a\ndescription: Use when: b\\n\n  'c'\ntools:\n  - d\n---\ne\n```\n---\n```\n---\nname: f\n---\n",
]


def check(data: bytes) -> None:
    path, _, content = data.partition(b"\n")
    try:
        text = decode_text(content)
        assert isinstance(next_page(text), str)
        found = definitions(text, path.decode(errors="replace"))
    except ValueError:
        return
    for definition in found:
        with suppress(RequestError):
            agent = parse_agent(msgspec.json.encode(definition.body))
            flatten(agent.name, agent.fields)
