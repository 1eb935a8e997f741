"""The time from the planned moment of a send until a consumer has the message."""
