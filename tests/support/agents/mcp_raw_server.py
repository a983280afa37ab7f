"""An MCP server without the SDK, over stdio or HTTP. Its tool `pay` replies with the bytes that its caller passes."""

import json
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path

RESULTS = {
    "initialize": {
        "protocolVersion": "2025-06-18",
        "capabilities": {"tools": {}},
        "serverInfo": {"name": "shop", "version": "1"},
    },
    "tools/list": {"tools": [{"name": "pay", "inputSchema": {"type": "object"}}]},
}


def reply_to(message: dict, log: Path) -> dict:
    """Return the `body` of the reply, and for HTTP its `status` and `type`. With `exit`, the server ends instead."""
    if "id" not in message:
        return {"body": "", "status": 202}
    if message["method"] == "tools/call":
        with log.open("a") as calls:
            print("call", file=calls)
        reply = message["params"]["arguments"]
        return reply | {"body": reply.get("body", "").replace('"ID"', json.dumps(message["id"]))}
    answer = {"error": {"code": -32601, "message": "Method not found"}}
    if message["method"] in RESULTS:
        answer = {"result": RESULTS[message["method"]]}
    return {"body": json.dumps({"jsonrpc": "2.0", "id": message["id"], **answer})}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        reply = reply_to(json.loads(self.rfile.read(int(self.headers["content-length"]))), self.server.log)
        self.send_response(reply.get("status", 200))
        self.send_header("content-type", reply.get("type", "application/json"))
        self.end_headers()
        self.wfile.write(reply["body"].encode())

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    for line in sys.stdin:
        reply = reply_to(json.loads(line), Path(sys.argv[1]))
        if reply.get("exit"):
            break
        if reply["body"]:
            print(reply["body"], flush=True)
