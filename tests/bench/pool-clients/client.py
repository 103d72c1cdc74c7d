"""A client of `bench failover --pools`: SQLAlchemy, psycopg_pool or redis-py.

The arguments and the output are described in src/failover/pools/client.rs.
"""

import itertools
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

library, host, port, work, settings, name = sys.argv[1:]
SIZE, RATE = 4, 20
is_tuned, writes = settings == "recommended", work == "write"
URL = f"://postgres@{host}:{port}/postgres?sslmode=disable&gssencmode=disable"
SQL = "insert into requests values (%s, %s)" if writes else "select %s::text, %s::int"


def open_sqlalchemy():
    import sqlalchemy

    options = {"pool_pre_ping": True, "pool_timeout": 60} if is_tuned else {}
    engine = sqlalchemy.create_engine(f"postgresql+psycopg{URL}", pool_size=SIZE, **options)

    def send(number):
        with engine.begin() as connection:
            connection.exec_driver_sql(SQL, (name, number))

    return send


def open_psycopg_pool():
    from psycopg_pool import ConnectionPool

    options = {"check": ConnectionPool.check_connection, "timeout": 60} if is_tuned else {}
    pool = ConnectionPool(f"postgresql{URL}", min_size=SIZE, open=True, **options)

    def send(number):
        with pool.connection() as connection:
            connection.execute(SQL, (name, number))

    return send


def open_redis():
    import redis

    options = {"socket_connect_timeout": 60} if is_tuned else {}
    client = redis.Redis(host, int(port), **options)
    return lambda number: client.rpush("requests", f"{name} {number}")


def report(number, due):
    try:
        send(number)
        outcome = "ok"
    except Exception as error:
        outcome = "failed " + " ".join(str(error).split())
    os.write(1, f"request {number} {(time.monotonic() - due) * 1000:.0f} {outcome}\n".encode())


send = {"SQLAlchemy": open_sqlalchemy, "psycopg_pool": open_psycopg_pool, "redis-py": open_redis}[library]()
workers = ThreadPoolExecutor(SIZE)
due = time.monotonic()
for number in itertools.count():
    due += random.expovariate(RATE)
    time.sleep(max(0, due - time.monotonic()))
    workers.submit(report, number, due)
