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

    servers.py    hosts that run the server of a broker or of a meta node
    clients.py    NATS clients
    cluster.py    the methods that tests call
    run.py        the run of one seed, and its checks. It chooses from faults.py and operations.py,
                  and adds consumers.py and ambush.py to the workloads of ../consistency
    controls.py   past faults of the product, which the simulation must find
    runner.py     passes the jobs of tests to a helper process (command.py, jobs.py)

It has no TLS, no name server, no full or corrupt disk, no full socket buffer and no monitoring port.
Computing takes no time, and a broker keeps its rows in memory instead of LMDB.
"""
