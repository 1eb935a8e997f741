"""Generates the settings in the schema of the Helm chart, and the defaults that its checks need. A test detects outdated files.

`make docs` runs this module.

The chart values `broker.settings` and `meta.settings` accept the settings of brokers and meta nodes, by the
same names. They do not accept secrets and the settings that the chart sets itself.
"""

import dataclasses
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from meta_service.settings import _RANGES as META_RANGES
from meta_service.settings import FIELDS as META_FIELDS
from mq9.common.config.listeners import LISTENERS, METRICS
from mq9.common.config.settings import _RANGES as RANGES
from mq9.common.config.settings import FIELDS, RANGE_DEFAULT, Ranges

SCHEMA: Final = Path(__file__).parents[1] / "helm" / "mq9" / "values.schema.json"
META_DEFAULTS: Final = SCHEMA.parent / "files" / "meta-defaults.json"
# The chart sets these itself or has separate values for them: addresses, files, identities.
BROKER_MANAGED: Final = frozenset(
    {
        *(name for each in LISTENERS if each is not METRICS for name in (each.host, each.port)),
        "kafka_advertise",
        "peer_advertise",
        "client_advertise",
        "data_dir",
        "server_name",
        "user",
        "open",
        "node_id",
        "meta",
        "tls_cert",
        "tls_key",
        "tls_ca",
        "tls_verify",
        "cluster_tls_cert",
        "cluster_tls_key",
        "cluster_tls_ca",
        "cluster_tls_name",
        "cluster_name",
        "peers",
        "peer_ca",
        "first_broker",
    }
)
META_MANAGED: Final = frozenset(
    {
        "node",
        "members",
        "cluster",
        "host",
        "port",
        "raft_host",
        "raft_port",
        "monitor_host",
        "monitor_port",
        "data_dir",
        "tls_cert",
        "tls_key",
        "tls_ca",
        "replication_factor_max",
        "min_in_sync_max",
    }
)
_TYPES: Final = {str: "string", int: "integer", float: "number", bool: "boolean"}


def settings_schema(
    fields: Mapping[str, dataclasses.Field[Any]], managed: Collection[str], ranges: Ranges
) -> dict[str, Any]:
    """The JSON schema of an object with these settings, except the managed ones and secrets."""
    properties: dict[str, Any] = {}
    for name, field in fields.items():
        if name in managed or field.metadata["secret"]:
            continue
        properties[name] = {
            "type": _TYPES[type(field.default)],
            "description": field.metadata["doc"],
        }
        if field.metadata["choices"]:
            properties[name]["enum"] = list(field.metadata["choices"])
        if type(field.default) in {int, float}:
            properties[name]["minimum"], properties[name]["maximum"] = ranges.get(
                name, RANGE_DEFAULT
            )
    return {"type": "object", "additionalProperties": False, "properties": properties}


def rewritten(text: str) -> str:
    """`text`, which is the schema file, with the current settings."""
    schema = json.loads(text)
    roles = schema["properties"]
    roles["broker"]["properties"]["settings"] = settings_schema(FIELDS, BROKER_MANAGED, RANGES)
    roles["meta"]["properties"]["settings"] = settings_schema(
        META_FIELDS, META_MANAGED, META_RANGES
    )
    return json.dumps(schema, indent=2) + "\n"


def meta_defaults() -> str:
    """The default numbers of a meta node, as JSON. The chart compares them with the numbers in its values."""
    numbers = {
        name: field.default
        for name, field in META_FIELDS.items()
        if type(field.default) in {int, float}
    }
    return (
        json.dumps(
            {name: value for name, value in numbers.items() if name not in META_MANAGED}, indent=2
        )
        + "\n"
    )


def main() -> None:
    """Update the files that are outdated."""
    META_DEFAULTS.write_text(meta_defaults())
    text = SCHEMA.read_text()
    if (new := rewritten(text)) != text:
        SCHEMA.write_text(new)
        print(f"wrote {SCHEMA.name}")
