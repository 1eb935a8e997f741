"""Messages and tasks over HTTP, for programs that cannot keep a connection (docs/design/protocols.md#http)."""
