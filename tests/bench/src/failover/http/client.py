"""A client of `bench failover --http`: a session of requests."""

import requests
from loops import MARK, URL, run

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


run(send)
