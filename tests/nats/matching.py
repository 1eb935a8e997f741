"""A simple implementation of NATS wildcards. Tests compare the subscription tree of the broker with it."""


def matches(pattern: bytes, subject: bytes) -> bool:
    """Whether a valid subscription `pattern` matches a valid published `subject`."""
    expected, tokens = pattern.split(b"."), subject.split(b".")
    for index, token in enumerate(expected):
        if token == b">":
            return index < len(tokens)
        if index >= len(tokens) or token not in {b"*", tokens[index]}:
            return False
    return len(expected) == len(tokens)
