"""Persistent sessions of MQTT clients: their filters, queues and wills."""
