"""Generated sequences of cells, and what a plain IPython shell gives for them. Run as a script, this is that shell."""

from __future__ import annotations

import contextlib
import io
import json
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile

SETUP = """\
import dataclasses, os, random, sqlite3
import duckdb, numpy as np, pandas as pd
@dataclasses.dataclass
class Cart:
    items: list
orders = [{"id": n, "amount": 10 * n} for n in range(3)]
shop = {"orders": orders, "by_id": {order["id"]: order for order in orders}}
pair = (orders[0], "first")
cart = Cart(orders[1:])
df = same_df = pd.DataFrame({"amount": [1, 2]})
numbers = (n * n for n in range(1000))
lite = sqlite3.connect(":memory:")
lite.execute("create table t (n)")
duckdb.execute("create table t (n int)")
random.seed(1)
np.random.seed(2)
os.makedirs("reports/empty")"""

SHOW = "print(orders, shop, pair, cart, same_df.amount.tolist(), sorted((d, sorted(f)) for d, _, f in os.walk('.')))"

# N is a number that only this cell has.
RESTORED = (
    "shop['by_id'][1]['amount'] += N",
    "orders.append({'id': N, 'amount': 0})\ncart.items.append(orders[-1])",
    "cart.items[-1]['amount'] = N",
    "pair[0]['amount'] -= N\n{}['typo']\npair[0]['amount'] = 'never'",
    "orders = [dict(order) for order in orders]\norders[0]['amount'] = N",
    "df['amount'] *= N\n1 / 0",
    "df = df.copy()\ndf['amount'] += N",
    "os.makedirs('reports/dN/inner')",
    "with open('reports/empty/N.txt', 'w') as file:\n    file.write('N')\nraise SystemExit",
    "def total():\n    return N + sum(order['amount'] for order in orders)\nprint(total())",
    "print('never'))",
    "orders[0]['amount'] += N\norders;",
)
"""Cells that use only what a restart restores."""

VOLATILE = (
    "next(numbers) + N",
    "random.random(), np.random.rand()",
    "random.seed(N)\nrandom.random()",
    "duckdb.execute('insert into t values (N)')\nduckdb.sql('select sum(n) from t').fetchall()",
    "duckdb.execute('insert into t values (N)')\nduckdb.sql('select typo from t')",
    "lite.execute('insert into t values (N)')\nlite.execute('select sum(n) from t').fetchall()",
    "pd.set_option('display.precision', N % 5)\nprint(pd.Series([1 / 3]))",
    "import asyncio\nawait asyncio.sleep(0)\n%env LEVEL=N\nos.environ['LEVEL']",
)
"""Cells that depend on what only the kernel holds. They change nothing that a restart restores."""

SHOW_VOLATILE = "print(duckdb.sql('select sum(n) from t').fetchall(), random.random(), os.environ.get('LEVEL'))"


def generate(seed: int, count: int) -> list[str]:
    """Return `count` cells that change something, and then two that show everything."""
    chance = random.Random(seed)
    kinds = [*chance.sample(RESTORED, count - count // 2), *chance.sample(VOLATILE, count // 2)]
    chance.shuffle(kinds)
    cells = [kind.replace("N", str(100 * seed + number)) for number, kind in enumerate(kinds, 2)]
    return [*cells, SHOW, SHOW_VOLATILE]


def is_volatile(cell: str) -> bool:
    return any(word in cell for word in ("numbers", "random", "duckdb", "lite", "set_option", "LEVEL"))


def in_ipython(sequences: list[list[str]]) -> list[list[list[str | None]]]:
    """Execute each sequence in a new shell. Return each cell's output with its last value, and its error's name."""
    done = subprocess.run(
        [sys.executable, "-W", "ignore", __file__],
        input=json.dumps(sequences).encode(),
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def _execute(cells: list[str]) -> list[tuple[str, str | None]]:
    from IPython.core.interactiveshell import InteractiveShell
    from traitlets.config import Config

    # The thread that saves the history would outlive the profile's folder, and print its error among the results.
    config = Config(HistoryManager={"enabled": False})
    results = []
    with tempfile.TemporaryDirectory() as profile, tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        shell = InteractiveShell.instance(ipython_dir=profile, config=config)
        shell.displayhook.write_output_prompt = lambda: None
        shell.display_formatter.formatters["text/plain"].pprint = False
        shell.showtraceback = shell.showsyntaxerror = lambda *_, **__: None
        for cell in cells:
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                result = shell.run_cell(cell, store_history=True)
            error = result.error_before_exec or result.error_in_exec
            results.append((printed.getvalue().strip(), error and type(error).__name__))
    return results


if __name__ == "__main__":
    import IPython  # noqa: F401 - once for all forks
    import pandas as pd  # noqa: F401

    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        print(json.dumps(pool.map(_execute, json.load(sys.stdin), chunksize=1)))
