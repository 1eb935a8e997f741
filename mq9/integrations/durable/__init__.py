"""What the adapters of all agent frameworks share. It imports no framework. docs/decisions/0126 has the reasons.

agent_run.py       model calls and tool calls as steps, approvals as questions, other agents as subtasks
budget.py          ends a task that calls models too often
conversation.py    the history of the earlier tasks of a conversation
failures.py        which errors end a task at once
spans.py           OpenTelemetry
"""
