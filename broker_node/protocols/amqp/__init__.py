"""AMQP 0-9-1, as RabbitMQ speaks it: a queue is a mailbox."""
