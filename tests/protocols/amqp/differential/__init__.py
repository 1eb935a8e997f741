"""Random sequences of AMQP methods have the same results with RabbitMQ and with mq9."""
