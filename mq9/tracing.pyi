# For type checkers. At run time, `mq9.tracing` is an alias of the module below.
from mq9.common.process.tracing import process_span as process_span
