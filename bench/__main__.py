"""`make bench`: the broker against JetStream. The other benchmarks are modules of their own:

    python -m bench                      bench.broker: SEND and FETCH+ACK against JetStream
    python -m bench.cluster              the same with three replicas; how long a broker that comes back takes to catch up
    python -m bench.workloads            what tags, many workers, live tokens and typed results cost as they grow
    python -m bench.lockstep             what an operation costs with 3, 6 and 12 brokers
    python -m bench.fleet                what 100,000 running agents and a million cards cost, beside etcd
    python -m bench.sdks                 the consumer of each SDK against JetStream in the same language
    python -m bench.workers              what a message costs with `mq9 server --workers`
    python -m bench.mailboxes            what a SEND costs with 1,000 mailboxes: on one broker, on workers, with replicas
    python -m bench.profile              the shares of the parts of mq9 in the processor time
    python -m bench.federation           throughput and delay between two clusters
    python -m bench.mqtt                 MQTT against mosquitto
    python -m bench.celery_tasks         Celery on mq9 and on Redis: tasks per second, and tasks after a kill -9
    python -m bench.steps                tasks with steps beside Restate, DBOS and Temporal; a long task; sleeping tasks
    python -m bench.attacks              how long other clients wait while one program attacks the broker
    python -m bench.stream_sizes         the requests of JetStream with a thousand and with a million messages
    python -m bench.context              how many of the needed earlier messages a context contains, and what it costs
    python -m bench.discovery            how well agents are found

Each has --help.
"""

from bench.broker import main

if __name__ == "__main__":
    main()
