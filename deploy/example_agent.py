"""The service `agent` of docker-compose.yml runs this function with `mq9 work`."""

import mq9


async def shout(text: str, task: mq9.RunningTask) -> str:
    """Converts a text to capital letters."""
    # stored, so a lost broker or worker does not repeat it
    return await task.step("upper", str.upper, text)
