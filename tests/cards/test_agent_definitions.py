"""Definitions of agents in the formats of other programs -> the agents that are registered."""

import json
from typing import Any

import pytest
import yaml

from mq9.cards.agent_definitions import Definition, OnlyTasksError, definitions, next_page

CARD_02 = {
    "name": "Geo",
    "url": "https://geo.example.org",
    "capabilities": {},
    "defaultInputModes": ["text"],
    "skills": [],
}
CARD_03 = {
    "protocolVersion": "0.3.0",
    "name": "Geo",
    "description": "maps",
    "url": "https://geo.example.org/a2a",
}
CARD_10 = {
    "name": "Geo",
    "supportedInterfaces": [{"url": "https://geo.example.org", "protocolBinding": "JSONRPC"}],
}
SERVER = {"name": "io.github.example/pdf", "description": "Merges PDF files", "version": "1.0.0"}
TOOL = {"name": "get_rain", "description": "Returns the rain", "inputSchema": {"type": "object"}}
OFFICIAL = "io.modelcontextprotocol.registry/official"


def read(document: object, path: str = "agents.json") -> list[Definition]:
    return definitions(document if isinstance(document, str) else json.dumps(document), path)


def bodies(document: object, path: str = "agents.json") -> list[dict[str, Any]]:
    found = read(document, path)
    assert [each.problem for each in found] == [""] * len(found)
    return [each.body for each in found]


@pytest.mark.parametrize("card", [CARD_02, CARD_03, CARD_10])
def test_card_of_each_a2a_version_stays_whole(card: dict[str, Any]) -> None:
    assert bodies(card) == [{"name": "Geo", "agent_card": card}]


def test_server_json_is_one_agent() -> None:
    assert bodies(SERVER, "server.json") == [SERVER]


def test_mcp_registry_has_one_version_of_each_server() -> None:
    def entry(version: str, **official: Any) -> dict[str, Any]:
        return {"server": {**SERVER, "version": version}, "_meta": {OFFICIAL: official}}

    servers = [
        entry("1", isLatest=False),
        entry("2", isLatest=True, status="active"),
        entry("3", status="deleted"),
    ]
    assert bodies({"servers": servers, "metadata": {"nextCursor": "x:1"}}) == [
        {**SERVER, "version": "2"}
    ]
    assert bodies({"servers": [entry("2", status="deprecated")]}) == [
        {**SERVER, "version": "2", "state": "deprecated"}
    ]
    older = {**SERVER, "version_detail": {"version": "0", "is_latest": False}}
    assert bodies([older, SERVER]) == [SERVER]
    assert next_page(json.dumps({"servers": [], "metadata": {"nextCursor": "x:1"}})) == "x:1"
    assert [next_page(text) for text in ('{"metadata": {}}', "[]", "name: x")] == ["", "", ""]


OPENAI = {"name": "get_rain", "description": "Returns the rain", "parameters": {}}


@pytest.mark.parametrize(
    ("document", "tool"),
    [
        ([TOOL], TOOL),
        ({"tools": [TOOL]}, TOOL),
        ({"jsonrpc": "2.0", "id": 1, "result": {"tools": [TOOL]}}, TOOL),
        ([{"type": "function", "function": OPENAI}], OPENAI),
        ([{"type": "function", **OPENAI}], {"type": "function", **OPENAI}),
        ({"get_rain": {"type": "function", "function": OPENAI}}, OPENAI),
    ],
)
def test_each_tool_of_a_list_is_an_agent(document: object, tool: dict[str, Any]) -> None:
    (found,) = read(document)
    assert (found.body, found.is_tool, found.problem) == (tool, True, "")


def test_entry_of_a_catalog_contains_its_card() -> None:
    entry = {
        "identifier": "urn:air:example.org:geo",
        "displayName": "Maps",
        "type": "application/a2a-agent-card+json",
    }
    (body,) = bodies({"specVersion": "1.0", "entries": [{**entry, "data": CARD_03}]})
    assert (body["name"], body["agent_card"]) == ("Maps", CARD_03)


FRONT_MATTER = """---
name: reviewer
description: {description}
tools: Read, Grep
model: opus
---

You are a secret prompt.
"""


def test_claude_code_agent_keeps_its_prompt() -> None:
    # The description is not YAML, because it contains a colon. Claude Code writes such files.
    text = FRONT_MATTER.format(
        description="Use it for reviews. Examples:\\n\\n<example>Context: a new function</example>"
    )
    description = "Use it for reviews. Examples:\n\n<example>Context: a new function</example>"
    assert bodies(text, "agents/x.md") == [{"name": "reviewer", "description": description}]
    assert bodies(text, "") == bodies(text, "agents/x.md")  # from standard input


@pytest.mark.parametrize(
    "path",
    ["agents/planner.agent.md", "planner.chatmode.md", "planner/AGENT.md", "planner/SKILL.md"],
)
def test_file_name_is_the_name_of_an_agent_without_one(path: str) -> None:
    assert bodies("---\ndescription: 'Plans work'\n---\n", path) == [
        {"name": "planner", "description": "Plans work"}
    ]


def test_prompt_never_becomes_a_description() -> None:
    assert bodies("---\nname: a\n---\n# Title\n\nFinds bugs.\n", "a.md") == [{"name": "a"}]
    assert (
        bodies({"name": "a", "prompt": "Finds bugs."})
        == bodies("name: a\nbackstory: Finds bugs.", "a.yml")
        == [{"name": "a"}]
    )


@pytest.mark.parametrize("more", [{}, {"mailbox": "a.box"}, {"protocolVersion": "0.3.0"}])
def test_all_formats_publish_the_same_fields(more: dict[str, str]) -> None:
    shown = {
        "name": "a",
        "description": "Sorts",
        "provider": {"name": "x"},
        "skills": [{"name": "sort"}],
        **more,
    }
    agent = {
        **shown,
        "prompt": "secret",
        "mcpServers": {"x": {"env": {"KEY": "secret"}}},
        "unknown": "secret",
        "provider": {"name": "x", "api_key": "secret"},
        "skills": [{"name": "sort", "instructions": "secret"}],
        "tools": ["Read", {"type": "mcp", "url": "https://example.org/secret"}],
    }
    toml = "\n".join(
        f"{key} = " + json.dumps(value, separators=(",", "=")) for key, value in agent.items()
    )
    files = {
        "a.json": json.dumps(agent),
        "a.jsonl": json.dumps(agent),
        "a.yaml": yaml.dump(agent),
        "a.toml": toml,
    }
    files |= {
        "a.md": f"---\n{yaml.dump(agent)}---\nsecret",
        "b.yaml": json.dumps(agent),
        "": json.dumps([agent]),
    }
    for path, text in files.items():
        (found,) = read(text, path)
        assert (found.body.get("agent_card", found.body), found.problem) == (shown, ""), path
        assert sorted(found.left_out) == ["mcpServers", "prompt", "tools", "unknown"]


def test_body_with_a_key_is_not_written_for_the_public() -> None:
    assert bodies({"mailbox": "a.box", "llm": {"api_key": "secret"}}) == [{"mailbox": "a.box"}]
    card = {**CARD_03, "securitySchemes": {"apiKey": {"in": "header"}}, "x-region": "eu"}
    assert bodies(card) == [{"name": "Geo", "agent_card": card}]


def test_url_with_a_key_is_not_published() -> None:
    urls = [
        "https://example.org/@a?page=1",
        "https://a:secret@example.org",
        "https://example.org/mcp?a=1&apiKey=secret",
    ]
    assert [body.get("url") for body in bodies([{"name": "a", "url": url} for url in urls])] == [
        urls[0],
        None,
        None,
    ]


def test_server_keeps_its_tools_and_no_values_of_headers() -> None:
    remote = {
        "type": "sse",
        "url": "https://example.org",
        "headers": [{"name": "X-Key", "isSecret": True}],
    }
    with_value = {**remote, "headers": [{"name": "X-Key", "isSecret": True, "value": "secret"}]}
    assert bodies({**SERVER, "tools": [TOOL], "remotes": [with_value]}) == [
        {**SERVER, "tools": [TOOL], "remotes": [remote]}
    ]


A, B = ({"name": name, "description": f"for {name}"} for name in "ab")
BY_NAME = {name: {"description": f"for {name}", "prompt": "secret"} for name in "ab"}
TABLES = '[{0}a]\ndescription = "for a"\n[{0}b]\ndescription = "for b"\n'
OPENCODE = """{ // "a comment"
  "$schema": "https://opencode.ai/config.json", "instructions": ["rules/*.md", "x/*/y"], /* another
  one */ "command": {"test": {"description": "Runs tests", "agent": "a"}},
  "agent": {"a": {"description": "for a",}, "off": {"disable": true}, "b": {"description": "for b"},},
}"""


@pytest.mark.parametrize(
    ("document", "path"),
    [
        ({"model": "x", "agent": BY_NAME}, "opencode.json"),
        (OPENCODE, "opencode.json"),
        (OPENCODE.replace("\n", "\r"), "settings.jsonc"),
        (OPENCODE, ""),
        ({"version": 1, **BY_NAME}, "x.json"),
        (
            {
                "name": "team",
                "description": "Both",
                "agents": [A, B],
                "tasks": [{"name": "t", "description": "secret"}],
            },
            "x.json",
        ),
        ({"name": "team", "agents": BY_NAME}, "x.yaml"),
        ({"crew": {"name": "team", "agents": [A, B]}}, "x.yaml"),
        ({"name": "team", "experts": [{**A, "system_prompt": "secret"}, B]}, "x.json"),
        ({**A, "instruction": "secret", "sub_agents": [B]}, "x.yaml"),
        (
            {
                "component_type": "team",
                "description": "Both",
                "config": {"participants": [{"config": A}, {"config": B}]},
            },
            "x.json",
        ),
        ({"kind": "Team", "metadata": {"name": "team"}, "spec": {"members": [A, B]}}, "x.yaml"),
        ([{"agent": A}, {"agent": B}], "x.json"),
        ({"name": "team", "agents": [{name: agent} for name, agent in BY_NAME.items()]}, "x.yaml"),
        (f"---\n{yaml.dump(BY_NAME)}---\nsecret", "x.md"),
        (TABLES.format(""), "x.toml"),
        ('model = "x"\n[agents]\nmax_threads = 4\n' + TABLES.format("agents."), "config.toml"),
        (
            "".join(f'[[agent]]\nname = "{name}"\ndescription = "for {name}"\n' for name in "ab"),
            "x.toml",
        ),
        (f"---\ndescription: for a\nagents: [{json.dumps(B)}]\n---\nsecret", "a.md"),
    ],
    ids=lambda value: value if isinstance(value, str) and len(value) < 20 else "",
)
def test_file_with_several_agents_gives_each(document: object, path: str) -> None:
    assert bodies(document, path) == [A, B]


@pytest.mark.parametrize(
    ("text", "path", "place", "problem"),
    [
        (
            "---\nname: a\n---\nText\n\n---\nname: b\n---\nText\n",
            "a.md",
            "line 6",
            "the header of another agent",
        ),
        (
            "---\nname: a\n---\nText---\nname: b\n---\nText\n",
            "a.md",
            "line 4",
            "the header of another agent",
        ),
        ("name: team\nagents: {a: Writes, b: Reads}", "a.yaml", "", "several agents"),
        ('title = "team"\n' + TABLES.format("bots."), "a.toml", "", "several agents"),
        ('{"a": {"role": "x"}, "a": {"role": "y"}}', "a.json", "", "'a' is there twice"),
        ("a: {role: x}\nb: {model: y}\n", "a.yaml", "", "no description, role or prompt"),
        (
            '[profiles.a]\nmodel = "x"\n[profiles.b]\nmodel = "y"\n',
            "a.toml",
            "",
            "it describes no agent",
        ),
        ("---\ndescription:\n  key: secret\n---\n", "a.md", "", "the description must be a text"),
    ],
)
def test_no_agent_is_lost_silently(text: str, path: str, place: str, problem: str) -> None:
    assert [(each.place, problem in each.problem) for each in read(text, path) if each.problem] == [
        (place, True)
    ]


def test_header_in_a_block_of_code_is_no_agent() -> None:
    text = "---\nname: a\n---\nWrite:\n```markdown\n---\nname: b\n---\n```\n---\nNote: this is a rule.\n---\n"
    assert bodies(text, "a.md") == [{"name": "a"}]


def test_tasks_of_crewai_are_no_agents() -> None:
    task = "report:\n  description: secret\n"
    for text, path in (
        (f"{task}  expected_output: A page", ""),
        (f"{task}  agent: a", "work.yaml"),
        (task, "config/tasks.yaml"),
    ):
        with pytest.raises(OnlyTasksError):
            read(text, path)
    assert [
        body["name"]
        for body in bodies(f"a: {{role: x}}\n{task}  expected_output: A page", "crew.yaml")
    ] == ["a"]


def test_colon_in_one_field_does_not_change_the_others() -> None:
    example = "<example>\nuser: Hello\nGreet the user.\n</example>"
    header = f"# a comment\nName: a\ndescription: Use it: often,\n  and early\n{example}\ntags:\n- x\nttl: 60\nhint: [a] [b]\n"
    description = f"Use it: often,\nand early\n{example}"
    assert bodies(f"---\n{header}---\n", "x.md") == [
        {"name": "a", "description": description, "tags": ["x"], "ttl": 60}
    ]


@pytest.mark.parametrize(
    "line",
    [
        "key:secret",
        "key = secret",
        "  key: secret",
        "\tkey: secret",
        "api key: secret",
        "tags: [a, b",
        "x: {a: b: c}",
        'role: "a',
        "- x",
    ],
)
def test_unreadable_line_of_a_header_is_an_error(line: str) -> None:
    with pytest.raises(ValueError, match=r"^line 5\b") as raised:
        read(f"\n---\nname: a\ndescription: Use it: often\n{line}\n---\n", "a.md")
    assert "secret" not in str(raised.value)


def test_crewai_agents_have_the_names_of_their_keys() -> None:
    text = "researcher:\n  role: >\n    Researcher\n  goal: Find facts\n  backstory: secret\nwriter: {role: Writer}\n"
    researcher, writer = bodies(text, "config/agents.yaml")
    assert researcher == {
        "name": "researcher",
        "role": "Researcher\n",
        "goal": "Find facts",
        "description": "Researcher. Find facts",
    }
    assert writer["name"] == "writer"


def test_agents_without_names_have_those_of_their_roles() -> None:
    assert [
        body["name"]
        for body in bodies("agents:\n- {role: Researcher, goal: x}\n- {role: Writer}\n", "a.yaml")
    ] == [
        "Researcher",
        "Writer",
    ]


def test_autogen_component_keeps_its_keys() -> None:
    config = {
        "name": "helper",
        "description": "Answers questions",
        "model_client": {"config": {"api_key": "secret"}},
    }
    component = {
        "provider": "autogen_agentchat.agents.AssistantAgent",
        "component_type": "agent",
        "config": config,
    }
    assert bodies(component) == [{"name": "helper", "description": "Answers questions"}]


def test_first_agent_of_a_program_has_the_name_of_its_file() -> None:
    text = "models: {a: {api_key: secret}}\nagents:\n  root: {description: Sorts reports}\n  fixer: {description: Repairs}\n"
    assert [body["name"] for body in bodies(text, "triage.yaml")] == ["triage", "fixer"]


def test_codex_agent_in_toml() -> None:
    text = (
        'name = "electron"\ndescription = "Desktop programs"\ndeveloper_instructions = "secret"\n'
    )
    assert bodies(text.replace("\n", "\r"), "electron.toml") == bodies(text, "electron.toml")
    assert bodies(text, "electron.toml") == [
        {"name": "electron", "description": "Desktop programs"}
    ]


def test_kubernetes_agents_are_documents_of_one_file() -> None:
    text = "---\n".join(
        f"kind: Agent\nmetadata: {{name: {name}}}\nspec: {{description: for {name}}}\n"
        for name in "ab"
    )
    assert [(body["name"], body["description"]) for body in bodies(text, "a.yaml")] == [
        ("a", "for a"),
        ("b", "for b"),
    ]


def test_output_of_agent_ls_can_be_loaded() -> None:
    body = {"name": "a", "payload": "x", "mailbox": "a.box"}
    assert bodies(
        {"agents": [{**body, "last_seen": 5, "agent_info": json.dumps(body)}], "total": 1}
    ) == [body]


def test_bodies_of_register_stay_as_they_are() -> None:
    listed = [
        {"name": "a", "payload": "x", "custom": [1]},
        {"mailbox": "only.a.mailbox", "title": "T"},
    ]
    assert bodies(listed) == listed
    assert bodies("\n".join(map(json.dumps, listed))) == listed
    assert (
        bodies(listed, "export.jsonl") == bodies(f"```json\n{json.dumps(listed)}\n```\n") == listed
    )
    assert bodies("") == bodies("\ufeff".strip("\ufeff")) == []


def test_yaml_values_are_not_misread() -> None:
    text = "name: no\ndescription: 12:30 is lunch time\nversion: 1.10\nttl: 60\nmailbox: a.b\n"
    assert bodies(text, "a.yaml") == [
        {
            "name": "no",
            "description": "12:30 is lunch time",
            "version": "1.10",
            "ttl": 60,
            "mailbox": "a.b",
        }
    ]
    assert (
        bodies("name: a\ndescription: one\u2028mailbox\u0085 two\n", "a.yaml")[0]["description"]
        == "one\u2028mailbox\u0085 two"
    )


def test_problem_has_the_place_of_its_definition() -> None:
    def problems(document: object, path: str) -> list[tuple[str, str]]:
        return [(each.place, each.problem) for each in read(document, path) if each.problem]

    assert problems('{"name": "a"}\n\n{"name": \n{"name": "b"}', "a.jsonl") == [
        ("line 3", "this is not JSON: Expecting value")
    ]
    assert problems([{"name": "a"}, 5], "a.json") == [("agent 2", "this is not a JSON object")]
    twice = "a: {role: x}\nb: {role: y}\na: {role: z}\n"
    assert problems(twice, "a.yaml") == [("line 3", "'a' is there twice; the first one counts")]
    assert read(twice, "a.yaml")[0].body["role"] == "x"
    ((place, problem),) = problems('[{"name": "\\ud800"}]', "a.json")
    assert (place, problem.startswith("this cannot be sent")) == ("agent 1", True)


# Five lines that describe 32 million words.
ALIASES = "a: &a [word]\n" + "".join(
    f"{x}: &{x} [{','.join([f'*{y}'] * 32)}]\n" for y, x in ("ab", "bc", "cd", "de", "ef")
)


@pytest.mark.parametrize(
    ("text", "path", "reason"),
    [
        ('[\n{"name": "a",\n}\n]', "a.json", "line 2 is not JSON: the last comma must go"),
        ('{\n"name": "a"\n"tags": []}', "a.json", "line 2 is not JSON: Expecting ',' delimiter"),
        ('{\n"name": "a",\ntags: []}', "a.json", "line 3 is not JSON: Expecting property name"),
        ("name: a\ntags: [", "a.yaml", "line 2"),
        ("name: a\ndescription: b: c", "a.yaml", "line 2: mapping values are not allowed here"),
        ("# Notes", "notes.md", "needs front matter"),
        ("name = ", "a.toml", "not TOML"),
        ('// my agents\n{"name": "a"}', "a.json", "line 1 is not JSON"),
        ("a: &a [*a]", "a.yaml", "aliases"),
        (ALIASES, "a.yaml", "aliases"),
        ("[" * 100_000, "a.json", "more than 72 levels"),
        ('name: "\\UFFFFFFFF"', "a.yaml", "no character"),
        ("a: " + "[" * 1000, "a.yaml", "too many levels"),
        ("a: !!python/object:os.system x", "a.yaml", "constructor"),
    ],
)
def test_unreadable_document_has_a_reason(text: str, path: str, reason: str) -> None:
    with pytest.raises(ValueError, match=r".") as raised:
        definitions(text, path)
    assert reason in str(raised.value)


def test_too_deep_agent_does_not_hide_the_others() -> None:
    deep = "[" * 80 + "]" * 80
    lines = definitions(f'{{"name":"a","tags":{deep}}}\n{{"name":"b"}}', "a.jsonl")
    items = definitions(f"- {{name: a, tags: {deep}}}\n- name: b", "a.yaml")
    assert ["levels" in each.problem for each in (*lines, *items)] == [True, False, True, False]


@pytest.mark.parametrize(
    ("cursor", "expected"), [("7", "7"), ("[1]", ""), pytest.param("[" * 5000, "", id="deep")]
)
def test_cursor_of_the_next_page_is_always_a_text(cursor: str, expected: str) -> None:
    assert next_page(f'{{"metadata":{{"nextCursor":{cursor}}}}}') == expected
