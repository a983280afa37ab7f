"""A stand-in for a payment provider. Start it with `python bank.py`.

POST /refunds pays a refund, and GET /refunds?reference=… lists refunds. It does not deduplicate: a request that
arrives twice is paid twice.
"""

import json
import os
import sqlite3
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

SCHEMA = "CREATE TABLE IF NOT EXISTS refunds (receipt INTEGER PRIMARY KEY, order_id INTEGER, cents INTEGER, reference)"


class Bank(ThreadingHTTPServer):
    """The server. Set `loses_responses` to make it pay, and then hang up without a response."""

    loses_responses = False

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.ledger = Path(os.environ.get("SHOP_DATA", "."), "bank.db")
        self.query(SCHEMA)

    def start(self) -> None:
        """Serve in a background thread."""
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def query(self, sql: str, parameters: dict | tuple = ()) -> list[dict]:
        """Execute one statement on the ledger, and return its rows."""
        with closing(sqlite3.connect(self.ledger, isolation_level=None)) as database:
            database.row_factory = sqlite3.Row
            return [dict(row) for row in database.execute(sql, parameters)]

    def paid(self, order: int) -> list[int]:
        """Return the cents of each refund of an order."""
        return [row["cents"] for row in self.query("SELECT cents FROM refunds WHERE order_id = ?", (order,))]


class Handler(BaseHTTPRequestHandler):
    server: Bank

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        sql = "INSERT INTO refunds VALUES (NULL, :order_id, :cents, :reference) RETURNING *"
        (refund,) = self.server.query(sql, json.loads(body))
        if not self.server.loses_responses:
            self.respond(201, refund)

    def do_GET(self) -> None:
        parameters = dict(parse_qsl(urlsplit(self.path).query))
        sql = "SELECT * FROM refunds WHERE reference = coalesce(?, reference)"
        self.respond(200, self.server.query(sql, (parameters.get("reference"),)))

    def respond(self, status: int, value: object) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_: object) -> None:
        """Keep the access log out of the notebook."""


if __name__ == "__main__":
    with Bank(8765) as bank, suppress(KeyboardInterrupt):
        print(f"The refunds are listed at {bank.url}/refunds", flush=True)
        bank.serve_forever()
