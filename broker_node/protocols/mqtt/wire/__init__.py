"""The packets and topics of MQTT, without IO."""
