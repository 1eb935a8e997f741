"""Messages and tasks over HTTP, for programs that cannot keep a connection (decision 0092)."""
