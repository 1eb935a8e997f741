"""The messages of brokers, tools and the meta service, which scripts/proto generates from proto/.

Their protobuf package is `mq9.v1`, which is a part of the path of each gRPC method.
"""
