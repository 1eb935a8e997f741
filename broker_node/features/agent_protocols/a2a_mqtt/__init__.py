"""A2A over MQTT, profile 0.1. Its topics are subjects here, and its properties are headers."""
