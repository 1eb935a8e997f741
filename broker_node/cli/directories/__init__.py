"""The commands for data directories: `mq9 backup`, `restore`, `verify`, `repair` and `trim`."""
