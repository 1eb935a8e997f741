"""Backup, restore, verification, repair and trimming of data directories.

The command line calls these modules, and no server does. A backup of a cluster has the data of
brokers and of meta nodes, so this is the only package here that reads the files of meta_service.

Nothing here prints for people: warnings go to a function of the caller. This file imports nothing,
because `mq9 cluster backup` (remote_backup.py) must work without the packages of the server.
"""
