"""A deterministic simulation of a whole cluster: production brokers and meta nodes in one process.

    python -m tests.cluster.whole --seed 7 --log
    python -m tests.cluster.whole --seeds 1-2000

The product runs unchanged. Only the operating system below it is replaced:

    world.py      time, machines, processes, and the scheduler of their threads
    threads.py    threads, locks and queues
    loop.py       the event loop of each thread
    network.py    TCP connections, with delays and partitions
    sockets.py    sockets and transports on these connections
    rpc.py        gRPC on these connections
    disks.py      slow disks, and the writes that a crash loses
    system.py     puts all these in the place of the real ones

On top of it:

    cluster.py    starts the servers, and has the methods that tests call
    clients.py    NATS clients
    faults.py     the faults from which a seed chooses
    run.py        the run of one seed, and its checks
    controls.py   past faults of the product, which the simulation must find
    runner.py     runs each simulation in a process of its own
"""
