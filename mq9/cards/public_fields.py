"""The fields of an agent's definition that may be published.

One list serves all formats, and all levels of a definition.

Files that are made for a language model also contain its instructions, and sometimes keys of
services. DISCOVER returns a body to everybody who may find agents.
"""

import re
from typing import Any, Final

_FIELDS: Final = (
    # All formats
    "name title displayName display_name id slug type description summary desc whenToUse when_to_use role goal tags keywords",
    "labels categories category skills capabilities abilities examples version author provider language languages url homepage",
    "license metadata",
    # AGENT.REGISTER
    "mailbox payload agent_card ttl heartbeat state status restricted_fields",
    # A2A
    "protocolVersion supportedInterfaces additionalInterfaces preferredTransport protocolBinding organization iconUrl",
    "documentationUrl defaultInputModes defaultOutputModes inputModes outputModes",
    # Tools
    "tools functions function inputSchema input_schema outputSchema parameters annotations",
    # The MCP registry. Variables and headers keep their names and descriptions, and lose their
    # values.
    "websiteUrl repository source subfolder packages remotes transport registryType registryBaseUrl identifier runtimeHint",
    "fileSha256 runtimeArguments packageArguments environmentVariables headers",
    # Catalogs
    "mediaType representativeQueries publisher updatedAt data",
)
PUBLIC: Final = frozenset(" ".join(_FIELDS).split())
# The author chooses the names inside these fields, so the list cannot apply there.
_FREE: Final = frozenset(
    ("labels", "examples", "payload", "runtimeArguments", "packageArguments", "restricted_fields")
)
_SCHEMAS: Final = frozenset(("inputSchema", "input_schema", "outputSchema", "parameters"))
# These fields name prompts and keys that a caller must bring.
_DECLARATIONS: Final = (
    _FREE
    | _SCHEMAS
    | {"agent_card", "capabilities", "securitySchemes", "security", "authentication"}
)
_is_setting: Final = re.compile(
    r"(?i)(?:prompt|instructions?|backstory|system.?message|role.?definition|mcp.?servers|^mcp|^env|^headers"
    r"|api.?key|token|secret|password|credentials)$"
).search
_has_credentials: Final = re.compile(
    r"(?i)[a-z]+://(?:[^/?#@]*+@|[^?]*+\?.*?(?:key|token|secret|password|sig)[a-z]{0,9}=)"
).match


def public(fields: dict[str, Any], *, is_inner: bool = False) -> dict[str, Any]:
    """The fields in the list, except URLs with keys.

    Inside a field, switches stay too, for example those of `capabilities`.
    """
    kept = {}
    for key, value in fields.items():
        is_schema = key in _SCHEMAS and _is_schema(value)
        is_switch = is_inner and isinstance(value, bool)
        if key in _FREE or is_schema or is_switch:
            kept[key] = value
        elif key in ("tools", "functions"):
            if tools := _public_tools(value):
                kept[key] = tools
        elif key == "agent_card" and isinstance(value, dict):
            kept[key] = public(value) if has_settings(value) else value
        elif _is_public(key, value, is_inner=is_inner):
            kept[key] = _inside(value)
    return kept


def _public_tools(value: object) -> list[dict[str, Any]]:
    """The items that describe a tool. The others are permissions, or connections to servers."""
    return (
        [public(each) for each in value if _describes_tool(each)] if isinstance(value, list) else []
    )


def _is_public(key: str, value: object, *, is_inner: bool) -> bool:
    if key not in PUBLIC or (key == "headers" and not is_inner):
        return False
    return not (isinstance(value, str) and _has_credentials(value))


def has_settings(fields: dict[str, Any]) -> bool:
    """Whether a card or a body of AGENT.REGISTER also configures its agent.

    If not, it is written for the public.
    """
    return any(
        _is_setting(str(key))
        or (isinstance(value, dict) and key not in _DECLARATIONS and has_settings(value))
        for key, value in fields.items()
    )


def _inside(value: object) -> object:
    if isinstance(value, list):
        return [_inside(each) for each in value]
    return public(value, is_inner=True) if isinstance(value, dict) else value


def _is_schema(value: object) -> bool:
    return isinstance(value, dict) and ("properties" in value or value.get("type") == "object")


def _describes_tool(value: object) -> bool:
    return isinstance(value, dict) and not value.keys().isdisjoint(
        ("description", "function", *_SCHEMAS)
    )
