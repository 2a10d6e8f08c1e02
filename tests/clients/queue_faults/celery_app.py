"""A producer or a worker for load.py. usage: python -m queue_faults.celery_app produce|work"""

import sys

from celery import Celery, signals

from queue_faults.python_client import ADDRESS, HAS_OPTIONS, TIMEOUTS, perform, produce, report

scheme = "sentinel" if "sentinels" in ADDRESS else "redis"
urls = [f"{scheme}://{it['host']}:{it['port']}/{ADDRESS['db']}" for it in ADDRESS.get("sentinels", [ADDRESS])]
app = Celery(broker=";".join(urls))
# The shorter timers only shorten the run. By default, a prefetched task returns after an hour.
recovery = {"visibility_timeout": 5, "unacked_restore_interval": 1, "unacked_restore_throttle": 1}
app.conf.broker_transport_options = {"master_name": ADDRESS.get("name"), "unacked_mutex_expire": 5, **recovery}
if HAS_OPTIONS:
    app.conf.broker_channel_error_retry = True
    app.conf.broker_transport_options |= {**TIMEOUTS, "sentinel_kwargs": {**TIMEOUTS, "retry": None}}
task = app.task(perform, name="perform")

if sys.argv[1] == "produce":
    produce(task.delay)
else:
    signals.worker_ready.connect(lambda **_: report("ready"), weak=False)
    app.worker_main(["--quiet", "worker", "--concurrency=1"])
