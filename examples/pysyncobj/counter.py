"""A replicated counter: counter.py OWN_ADDRESS ALL_ADDRESSES..."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pysyncobj import SyncObj, SyncObjException
from pysyncobj.batteries import ReplCounter

own, *hosts = sys.argv[1:]
partners = [f"{host}:4321" for host in hosts if host != own]
counter = ReplCounter()
raft = SyncObj(f"{own}:4321", partners, consumers=[counter])


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/status":
            self.answer(200, raft.getStatus())
        elif self.path == "/counter":
            self.answer(200, {"node": own, "value": counter.get()})
        else:
            self.answer(404, "no such page")

    def do_POST(self):
        if raft.getStatus()["leader"] != raft.selfNode:
            return self.answer(503, "not the leader")
        try:
            self.answer(200, {"node": own, "value": counter.inc(sync=True, timeout=2)})
        except SyncObjException:
            self.answer(503, "not committed")

    def answer(self, status, value):
        body = json.dumps(value, default=str).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_):
        """The health checks would fill the log."""


ThreadingHTTPServer((own, 8081), Handler).serve_forever()
