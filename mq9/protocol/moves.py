"""How a client and its broker agree that the connection moves to another broker.

See docs/design/cluster.md#connection-moves.
"""

from typing import Final

# Ends the name of the inbox of a client that wants suggestions. With only "-move", it would leave
# its path. See docs/design/clients.md#paths.
INBOX_SUFFIX: Final = "-p-move"
# the last token of the subject in this inbox that gets them; the payload is `host:port`
SUGGESTION: Final = b"move"
# the client follows: the broker sends its last replies, and closes the connection
LEAVE: Final = b"$mq9.AI.CONNECTION.MOVE"
