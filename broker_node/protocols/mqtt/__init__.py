"""MQTT 3.1.1 and 5.0: devices publish and subscribe, keep sessions, and use mailboxes as topics.

See docs/design/protocols.md#mqtt.
"""
