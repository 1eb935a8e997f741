"""The commands for the objects of other protocols: `mq9 stream`, `bucket` and `mqtt`."""
