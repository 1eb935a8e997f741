"""`mq9 mailbox`, `mq9 dlq` and `mq9 webhook`."""
