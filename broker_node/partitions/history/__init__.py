"""Counts and deletes history for the disks that ask for it. mailbox/disk_space.py has the rule."""
