"""A replicated counter that only speaks gRPC: counter.py OWN_ADDRESS ALL_ADDRESSES...

Its own messages are JSON, so that it needs no code generator.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from pysyncobj import SyncObj, SyncObjConf, SyncObjException
from pysyncobj.batteries import ReplCounter

# The two values of grpc.health.v1.HealthCheckResponse, as protobuf encodes them.
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"

own, *hosts = sys.argv[1:]
partners = [f"{host}:4321" for host in hosts if host != own]
counter = ReplCounter()
settings = SyncObjConf(bindAddress=f"{own}:4321", connectionRetryTime=0.5)
raft = SyncObj(f"{own}:4321", partners, settings, consumers=[counter])


def leads():
    return raft.getStatus()["leader"] == raft.selfNode


def check(request, context):
    # An empty request asks for the whole server.
    if request:
        context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
    context.set_trailing_metadata([("x-raft-term", str(raft.raftCurrentTerm))])
    return SERVING if leads() else NOT_SERVING


def get(request, context):
    return answer(counter.get())


def add(request, context):
    # lb repeats a write after not_leader, so that write must be in no log.
    if not leads():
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
