"""A publisher or a subscriber for load.py. usage: python -m queue_faults.subscriber_app produce|work"""

import sys

from queue_faults.python_client import ADDRESS, connect, perform, produce, report

client, channel = connect(), f"news{ADDRESS['db']}"
if sys.argv[1] == "produce":
    produce(lambda number: client.publish(channel, number))
else:
    subscriber = client.pubsub()
    subscriber.subscribe(channel)
    for message in subscriber.listen():
        if message["type"] == "subscribe":
            report("ready")
        else:
            perform(message["data"].decode())
