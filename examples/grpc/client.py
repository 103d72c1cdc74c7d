"""Writes once and reads twice, five times a second, on one channel: client.py HOST:PORT"""

import json
import sys
import time

import grpc

channel = grpc.insecure_channel(sys.argv[1])


def call(method, request=b""):
    try:
        # The deadline is longer than queue_timeout, so that a call can wait for an election.
        answer = json.loads(channel.unary_unary(f"/counter.Counter/{method}")(request, timeout=15))
        print(method, answer["node"], answer["value"], flush=True)
    except grpc.RpcError as error:
        print(method, "failed", error.code().name, error.details(), flush=True)


while True:
    call("Add", b"1")
    call("Get")
    call("Get")
    time.sleep(0.2)
