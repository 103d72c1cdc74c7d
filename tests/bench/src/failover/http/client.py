"""A client of `bench failover --http`: a session of requests. client.rs describes the arguments and the output."""

import itertools
import os
import random
import sys
import threading
import time

import requests

URL, MARK, INTERVAL = sys.argv[1], sys.argv[2], int(sys.argv[3]) / 1000
session = requests.Session()


def send(kind, number):
    try:
        if kind == "write":
            answer = session.post(f"{URL}/kv", json={"key": "bench", "value": f"{MARK}{number};"})
        else:
            answer = session.get(f"{URL}/kv/bench")
    except requests.RequestException as error:
        return f"failed {error!r}"
    if answer.status_code == 200:
        return f"ok {answer.headers['X-Raft-Node']}"
    return f"failed {answer.status_code} {' '.join(answer.text.split())}"


def repeat(kind):
    for number in itertools.count():
        start = time.monotonic()
        outcome = send(kind, number)
        duration = time.monotonic() - start
        # One system call, so that the lines of the two threads do not mix.
        os.write(1, f"{kind} {number} {duration * 1000:.0f} {outcome}\n".encode())
        time.sleep(max(0, INTERVAL * (0.5 + random.random()) - duration))


threading.Thread(target=repeat, args=["read"], daemon=True).start()
repeat("write")
