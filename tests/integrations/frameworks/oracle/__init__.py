"""Generated chats run with and without mq9, and must be equal."""
