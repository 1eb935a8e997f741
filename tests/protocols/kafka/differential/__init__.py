"""Random sequences of batches give the same results on Kafka and on mq9."""
