"""A client of `bench failover --pools`: SQLAlchemy, psycopg_pool or redis-py, some with longer work.

The arguments and the output are described in src/failover/pools/client.rs.
"""

import itertools
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

library, host, port, work, settings, name = sys.argv[1:]
# Longer work must fit into one connection, or the last one of a draining pool is never idle.
SIZE, RATE = 4, 5 if library in ("transactions", "lock", "TLS", "pipeline") else 20
is_tuned, writes = settings == "recommended", work == "write"
TLS = "require" if library == "TLS" else "disable"
URL = f"://postgres@{host}:{port}/postgres?sslmode={TLS}&gssencmode=disable"
SQL = "insert into requests values (%s, %s)" if writes else "select %s::text, %s::int"


def work_time(number):
    """Returns how long the client or the server is silent within a request."""
    if number % 100 == 50:
        return 2
    return random.uniform(0.1, 0.3) if number % 4 == 0 else 0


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

    def check(connection):
        try:
            ConnectionPool.check_connection(connection)
        except Exception:
            pool.check()
            raise

    options = {"check": check, "timeout": 60} if is_tuned else {}
    pool = ConnectionPool(f"postgresql{URL}", min_size=SIZE, open=True, **options)

    def send(number):
        with pool.connection() as connection:
            connection.execute(SQL, (name, number))
            if library != "psycopg_pool":
                time.sleep(work_time(number))

    def send_with_lock(number):
        with pool.connection() as connection:
            key = (os.getpid(), number)
            connection.execute("select pg_advisory_lock(%s, %s)", key)
            connection.execute(SQL, (name, number))
            connection.commit()
            time.sleep(work_time(number))
            assert connection.execute("select pg_advisory_unlock(%s, %s)", key).fetchone()[0]

    return send_with_lock if library == "lock" else send


def open_redis():
    import redis

    options = {"socket_connect_timeout": 60} if is_tuned else {}
    client = redis.Redis(host, int(port), **options)

    def send(number):
        wait = work_time(number) if library == "pipeline" else 0
        if wait:
            client.pipeline(transaction=False).rpush("requests", f"{name} {number}").blpop("none", wait).execute()
        else:
            client.rpush("requests", f"{name} {number}")

    return send


def report(number, due):
    try:
        send(number)
        outcome = "ok"
    except Exception as error:
        outcome = "failed " + " ".join(str(error).split())
    os.write(1, f"{work} {number} {(time.monotonic() - due) * 1000:.0f} {outcome}\n".encode())


send = {"SQLAlchemy": open_sqlalchemy, "redis-py": open_redis, "pipeline": open_redis}.get(library, open_psycopg_pool)()
workers = ThreadPoolExecutor(SIZE)
due = time.monotonic()
for number in itertools.count():
    due += random.expovariate(RATE)
    time.sleep(max(0, due - time.monotonic()))
    workers.submit(report, number, due)
