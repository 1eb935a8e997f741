"""How messages enter and leave a mailbox: admission, the writer, transfers, delays, dead letters, retention, files."""
