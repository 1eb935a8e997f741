"""Kafka clients: they read and write mailboxes and streams as topics, and read the audit log.

    connections   server.py accepts them, connection.py reads their requests, client.py has their
                  rights, and relay.py passes requests to another broker
    bytes         codec.py and messages.py; batches.py reads records, and records.py writes them
    reading       topic_requests.py, with topics.py
    new topics    new_topics.py, with configs.py
    writing       producers.py, with sequences.py, prechecks.py and screening.py
    groups        group_requests.py, with groups.py for members and offsets.py for offsets;
                  group_reports.py lists and describes them

See docs/connect/kafka.md, and docs/design/protocols.md#kafka.
"""
