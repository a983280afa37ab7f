"""The shop's SQLite database, which is created with sample orders on first use."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

SCHEMA = """
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item TEXT, cents INTEGER, status TEXT);
CREATE TABLE IF NOT EXISTS escalations (key TEXT PRIMARY KEY, ticket TEXT, summary TEXT);
INSERT OR IGNORE INTO orders VALUES
    (41, 'teapot', 3400, 'delivered'),
    (42, 'espresso machine', 48900, 'delivered'),
    (43, 'kettle', 5900, 'in transit'),
    (44, 'milk jug', 1800, 'delivered'),
    (45, 'grinder', 21900, 'delivered');
COMMIT;
"""


def query(sql: str, *parameters: object) -> list[dict]:
    """Execute one statement, and return its rows. Tools run in several threads, so each call opens a connection."""
    path = Path(os.environ.get("SHOP_DATA", "."), "shop.db")
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.row_factory = sqlite3.Row
        if not database.execute("SELECT 1 FROM sqlite_master").fetchall():
            database.executescript(SCHEMA)
        return [dict(row) for row in database.execute(sql, parameters)]


def order(number: int) -> dict:
    """Return an order, or raise `LookupError`."""
    rows = query("SELECT * FROM orders WHERE id = ?", number)
    if not rows:
        raise LookupError(f"There is no order {number}.")
    return rows[0]
