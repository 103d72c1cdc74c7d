"""A client of `bench failover --grpc`: one channel of grpcio, which writes, reads and watches.

Each write has a key of its own. The few messages are written by hand, so no generated code is needed.
"""

import itertools
import queue
import threading
import time

import grpc
from loops import INTERVAL, MARK, URL, report, run

channel = grpc.insecure_channel(URL.removeprefix("http://"))
put = channel.unary_unary("/etcdserverpb.KV/Put")
get = channel.unary_unary("/etcdserverpb.KV/Range")
watch = channel.stream_stream("/etcdserverpb.Watch/Watch")


def field(number, content):
    """Returns a field of protobuf with fewer than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def fields(message):
    """Returns the last value of each field of a message that has only integers and bytes."""
    stream, found = iter(message), {}

    def integer():
        value = 0
        for index, byte in enumerate(stream):
            value |= (byte & 127) << 7 * index
            if byte < 128:
                return value

    while tag := integer():
        value = integer()
        found[tag >> 3] = bytes(itertools.islice(stream, value)) if tag & 7 == 2 else value
    return found


def success(answer):
    """Returns the outcome with the member ID from the header of an answer."""
    return f"ok {fields(fields(answer)[1])[2]}"


def failure(error):
    return f"failed {error.code().name} {' '.join(error.details().split())}"


def send(kind, number):
    try:
        if kind == "write":
            return success(put(field(1, f"{MARK}{number};".encode())))
        return success(get(field(1, f"{MARK}0;".encode())))
    except grpc.RpcError as error:
        return failure(error)


def watch_own_writes():
    numbers = itertools.count()
    while True:
        requests = queue.Queue()
        # All keys from MARK to MARK and a tilde.
        requests.put(field(1, field(1, MARK.encode()) + field(2, f"{MARK}~".encode())))
        try:
            for answer in watch(iter(requests.get, None)):
                report("watch", next(numbers), 0, success(answer))
            report("watch", next(numbers), 0, "failed OK")
        except grpc.RpcError as error:
            report("watch", next(numbers), 0, failure(error))
        requests.put(None)
        time.sleep(INTERVAL)


threading.Thread(target=watch_own_writes, daemon=True).start()
run(send)
