"""The mailbox domain: mailboxes, messages, groups, leases and tasks. It knows no socket.

Begin with model.py, which has the data types, and mailboxes.py, which finds and creates mailboxes.
Each line imports only lower ones, also for types:

    reports/             describes and searches all of the following
    operations/          changes messages and tasks in one commit: dead letters, expiry, `sends`
    context/             adds earlier messages of a conversation to a new one
    tasks/               the life cycle of tasks, their rows, and one file for each feature
    routing/             the agents that brokers have chosen
    writing/             the path of a SEND; how messages are delayed, passed on and deleted
    reading/, archive/   the path of a FETCH and of an ACK; old messages in blocks
    this folder, with    a mailbox, its limits, and the rows beside its messages; the state of its
    state/ and shared/   groups and tasks in memory; what all partitions of a broker use together

Where a lower part must call a higher one, it declares the calls as a `Protocol` or a callback, such
as `LeaseEvents`. `Partition` (broker_node/partitions/partition.py) connects the two.
"""
