"""A replicated counter: counter.py OWN_ADDRESS ALL_ADDRESSES..."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock

from pysyncobj import SyncObj, SyncObjConf, SyncObjConsumer, SyncObjException, replicated

# The library's number for this state.
LEADER = 2


class Counter(SyncObjConsumer):
    """The state machine. A snapshot has all its attributes."""

    def __init__(self):
        super().__init__()
        # The position is the number of applied writes, because the library's last_applied can be
        # behind an acknowledged write. One tuple lets both values change at once.
        self.position_and_value = (0, 0)
        self.term = 0

    @replicated
    def add(self, amount):
        position, value = self.position_and_value
        self.position_and_value = (position + 1, value + amount)
        return value + amount

    @replicated
    def begin_term(self, term):
        self.term = max(self.term, term)


def on_state_changed(old, new):
    if new == LEADER:
        counter.begin_term(raft.raftCurrentTerm)


def read():
    """Returns the position and the value. They never go back, even if an old snapshot is loaded."""
    global newest
    with lock:
        newest = max(newest, counter.position_and_value)
        return newest


def position_header(status):
    """A new leader may lack acknowledged writes until it has applied an entry of its own term."""
    if status["leader"] == raft.selfNode and counter.term != status["raft_term"]:
        return []
    return [("x-raft-last-applied", str(read()[0]))]


own, *hosts = sys.argv[1:]
partners = [f"{host}:4321" for host in hosts if host != own]
counter, newest, lock = Counter(), (0, 0), Lock()
# Without batches, followers learn of a commit at once, and not with the next heartbeat.
settings = SyncObjConf(appendEntriesUseBatch=False, onStateChanged=on_state_changed)
raft = SyncObj(f"{own}:4321", partners, settings, consumers=[counter])


class Handler(BaseHTTPRequestHandler):
    # lb asks for the position before each read, so a question must be cheap.
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        if self.path == "/status":
            status = raft.getStatus()
            self.answer(200, status, position_header(status))
        elif self.path == "/counter":
            self.answer(200, {"node": own, "value": read()[1]})
        else:
            self.answer(404, "no such page")

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if raft.getStatus()["leader"] != raft.selfNode:
            return self.answer(503, {"error": "not_leader"})
        try:
            self.answer(200, {"node": own, "value": counter.add(1, sync=True, timeout=2)})
        except SyncObjException:
            self.answer(503, "not committed")

    def answer(self, status, value, headers=()):
        body = json.dumps(value, default=str).encode()
        self.send_response(status)
        for header in [("Content-Length", len(body)), *headers]:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_):
        """The health checks would fill the log."""


ThreadingHTTPServer((own, 8081), Handler).serve_forever()
