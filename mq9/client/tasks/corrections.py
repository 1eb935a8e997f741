"""Sends a corrected input for a task: encoded, uploaded and sealed as `submit` does it."""

import json
from collections.abc import Mapping

from mq9.client.data.plain_sends import check_plain_task
from mq9.client.data.sealing import SEALED, header, new_head
from mq9.client.data.values import FileInValue, is_file
from mq9.client.data.wire import Payload, SendOptions, encode_message, reply_fields
from mq9.client.tasks.task_reader import TaskReader
from mq9.errors import error
from mq9.protocol.repairs import RETRY_HEADER


async def send_correction(
    reader: TaskReader, payload: Payload, arguments: Mapping[str, object]
) -> None:
    """Send TASK.CORRECT. `arguments` say which recorded steps stay."""
    client, seal = reader.client, reader.seal
    details = await reader.get(limit=0, details=True)  # This also finds the current address.
    old_headers = (details.get("input") or {}).get("headers") or {}
    if seal is None and header(old_headers, SEALED) is not None:
        # The broker would refuse a plain input, but only after it has seen it.
        reason = "the task is sealed: a new input needs the complete id that `submit` has returned"
        raise error("NO_KEY", reason=reason)

    if seal is None:
        check_plain_task()
    raw, headers = await _encode(reader, payload)
    if seal is not None:
        # The rows and the result of a sealed task refer to the id of its first envelope.
        head = new_head("message", seal.address, seal.id)
        raw, headers = client.sealer.seal_message(seal.agent, head, raw, headers)
    headers |= {"mq9-msg-id": client.next_id(), RETRY_HEADER: json.dumps(arguments)}
    channel = client.channel
    target = channel.subject("TASK.CORRECT", reader.address, reader.name)
    await channel.connection.call(channel.attempts(None), target, raw, reply_fields, headers)


async def _encode(reader: TaskReader, payload: Payload) -> tuple[bytes, dict[str, str]]:
    """Upload the files of an input, and return its bytes and the headers that describe them."""
    if not is_file(payload):
        try:
            return encode_message(payload, {})
        except FileInValue:
            pass  # One of its fields is a file.
    sealing = SendOptions() if reader.seal is None else SendOptions(seal_for=reader.seal.agent)
    raw, options = await reader.client.objects.task_message(reader.address, payload, sealing, None)
    return raw, dict(options.get("headers") or {})
