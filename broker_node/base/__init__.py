"""What every part of a broker uses: timers, scans, counters, reserved subjects, and loops over many messages."""
