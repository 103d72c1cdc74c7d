"""The loops of the clients in Python. client.rs describes the arguments and the output."""

import itertools
import os
import random
import sys
import threading
import time

URL, MARK, INTERVAL = sys.argv[1], sys.argv[2], int(sys.argv[3]) / 1000


def report(kind, number, duration, outcome):
    # One system call, so that the lines of the threads do not mix.
    os.write(1, f"{kind} {number} {duration * 1000:.0f} {outcome}\n".encode())


def run(send):
    """Calls send(kind, number) for each request, which returns its outcome."""

    def repeat(kind):
        for number in itertools.count():
            start = time.monotonic()
            outcome = send(kind, number)
            duration = time.monotonic() - start
            report(kind, number, duration, outcome)
            time.sleep(max(0, INTERVAL * (0.5 + random.random()) - duration))

    threading.Thread(target=repeat, args=["read"], daemon=True).start()
    repeat("write")
