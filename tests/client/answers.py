"""Answers of people to a question: those that approve, decline, or do neither."""

YES = [True, "yes", " Yes\r\n", "TRUE", "y", "approve", {"approved": True}, '{"approved": "yes"}']
NO = [
    False,
    "no",
    "No.",
    " no\r\n",
    "\ufeffNO",
    "false",
    "deny",
    {"approved": False},
    {"approved": "no"},
    '{"approved": false}',
]
UNUSABLE = [
    "maybe",
    "yes, but not today",
    "yes?",
    "",
    None,
    7,
    [False],
    {"approved": "perhaps"},
    b"\xff",
]
