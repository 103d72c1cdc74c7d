"""Writes to PostgreSQL through libpq, and connects again after each error.

The argument is the connection string. Each line of the output has the end of an attempt
(CLOCK_MONOTONIC, in nanoseconds), its outcome, and the node or the error.
"""

import sys
import time

import psycopg2

# Between two writes, and after an error. Each attempt of libpq with several hosts starts a process
# on every replica, so a shorter pause would take the CPU from the failover.
PAUSE = 0.02
WRITE = "insert into writes default values returning current_setting('bench.node')"

connection = None
while True:
    try:
        if connection is None:
            connection = psycopg2.connect(sys.argv[1])
            connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute(WRITE)
        outcome, detail = "written", cursor.fetchone()[0]
    except psycopg2.Error as error:
        detail = " ".join(str(error).split())
        if connection is not None:
            outcome = "write-failed"
            connection.close()
            connection = None
        elif "Connection refused" in detail:
            outcome = "refused"
        else:
            outcome = "connect-failed"
    print(time.monotonic_ns(), outcome, detail, flush=True)
    time.sleep(PAUSE)
