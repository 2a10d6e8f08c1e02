"""A producer or a worker for load.py. usage: python -m queue_faults.rq_app produce|work"""

import sys

import redis
from rq import Queue, Worker

from queue_faults.python_client import HAS_OPTIONS, connect, perform, produce, report

if sys.argv[1] == "produce":
    queue = Queue(connection=connect())
    produce(lambda number: queue.enqueue(perform, number))
else:
    if HAS_OPTIONS:
        redis.connection.DefaultParser.EXCEPTION_CLASSES["UNCERTAIN"] = redis.ConnectionError
    worker = Worker(["default", "spare"] if HAS_OPTIONS else ["default"], connection=connect())
    report("ready")
    worker.work(logging_level="WARNING")
