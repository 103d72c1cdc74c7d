"""A replicated counter that only speaks gRPC: counter.py OWN_ADDRESS ALL_ADDRESSES...

Its own messages are JSON, so that it needs no code generator.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Lock

import grpc
from pysyncobj import SyncObj, SyncObjConf, SyncObjConsumer, SyncObjException, replicated

# The two values of grpc.health.v1.HealthCheckResponse, as protobuf encodes them.
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"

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
settings = SyncObjConf(
    bindAddress=f"{own}:4321",
    connectionRetryTime=0.5,
    appendEntriesUseBatch=False,
    onStateChanged=on_state_changed,
)
raft = SyncObj(f"{own}:4321", partners, settings, consumers=[counter])


def check(request, context):
    # An empty request asks for the whole server.
    if request:
        context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
    status = raft.getStatus()
    term = ("x-raft-term", str(status["raft_term"]))
    context.set_trailing_metadata([term, *position_header(status)])
    return SERVING if status["leader"] == raft.selfNode else NOT_SERVING


def get(request, context):
    return answer(read()[1])


def add(request, context):
    # lb repeats a write after not_leader, so that write must be in no log.
    if raft.getStatus()["leader"] != raft.selfNode:
        context.abort(grpc.StatusCode.UNAVAILABLE, "not_leader")
    try:
        return answer(counter.add(json.loads(request), sync=True, timeout=2))
    except SyncObjException:
        # Another node may have a copy of the entry, and commit it as the next leader.
        context.abort(grpc.StatusCode.UNKNOWN, "outcome_unknown")


def answer(value):
    return json.dumps({"node": own, "value": value}).encode()


def service(name, **methods):
    handlers = {key: grpc.unary_unary_rpc_method_handler(it) for key, it in methods.items()}
    return grpc.method_handlers_generic_handler(name, handlers)


services = [
    service("grpc.health.v1.Health", Check=check),
    service("counter.Counter", Get=get, Add=add),
]
server = grpc.server(ThreadPoolExecutor(32), services)
server.add_insecure_port(f"{own}:8081")
server.start()
server.wait_for_termination()
