"""The program that wrote the files of this folder, with agentbook 0.3.0 and Python 3.11.

Those files are never written again: they stand for the data on users' disks. To freeze another format, copy this
program and `shop.py` to a new folder. A book stores its path and its host's name, so run the copy under neutral ones:

    unshare --user --map-root-user --uts sh -c 'hostname example && cd /tmp/shop && python write.py'
"""

import asyncio
import subprocess
import sys
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile

import shop

import agentbook
from agentbook.durable.runs import control

HERE = Path(__file__).parent
BOOK = HERE / ".agentbook"
KEPT = ("jetstream", "identity.json", "supervisor.json")
"""The rest of a book's folder is its credentials, locks and log."""


def write_runs(book: agentbook.Book) -> None:
    finished = book.start(shop.billing, "1", run_id="finished")
    finished.wait()
    finished.export(HERE / "finished.jsonl")

    book.start(shop.billing, "2", run_id="approval").pending(timeout=60)
    book.start(shop.checkout, 3, run_id="question").pending(timeout=60)
    asyncio.run(shop.invoice_cell(book))

    analysis = book.start(shop.analyst, "Add up the orders.", run_id="analysis")
    (first,) = analysis.pending(timeout=60)
    analysis.approve(first.subject, by="ada")
    while [request.subject for request in analysis.pending(timeout=60)] == [first.subject]:
        pass
    analysis.export(HERE / "analysis.jsonl")


def write_new_runs(book: agentbook.Book) -> None:
    """Write the runs whose records or snapshots have fields that 0.1.0 lacks."""
    book.start(shop.buyer(10), "Restock.", cell="pretended", pretend={"reorder": "not ordered"}).wait()
    book.start(shop.buyer(20), "Restock.", cell="edited").wait()
    book.start(shop.buyer(30), "Restock.", cell="edited").pending(timeout=60)
    book.get("finished").fork("forked", at="2.0").wait()
    book.start(shop.treasurer, "Pay the rent.", run_id="unknown").wait()
    book.start(shop.complaint, 5, run_id="complaint").pending(timeout=60)


def write_runs_of_this_version(book: agentbook.Book) -> None:
    """Write the runs whose records or snapshots have fields that 0.2.0 lacks."""
    conversation = book.start(shop.listener, "one " * 100, run_id="conversation", conversation=True)
    conversation.wait()
    for message in ("two", "three"):
        conversation.follow_up(message)
        conversation.wait()

    book.start(shop.buyer(40), "Restock.", cell="kept").wait()
    kept = book.start(shop.buyer(50), "Restock.", cell="kept")
    (request,) = kept.pending(timeout=60)
    kept.keep(request.subject)
    kept.wait()

    book.start(shop.buyer(60), "Restock.", run_id="paused", conversation=True, step=True).pending(timeout=60)
    book.core.call(control.pause, "paused")  # as an interrupt of its cell does


def server(*words: object) -> None:
    subprocess.run([sys.executable, "-m", "agentbook", "server", *map(str, words), "--dir", BOOK], check=True)


def main() -> None:
    if any(HERE.glob("*.zip")) or any(HERE.glob("*.jsonl")) or BOOK.exists():
        sys.exit(f"{HERE} already has its data, which must never be replaced. See CONTRIBUTING.md, Released data.")
    with agentbook.open(dir=BOOK) as book:
        write_runs(book)
        write_new_runs(book)
        write_runs_of_this_version(book)
    server("backup", HERE / "backup.zip")
    server("down")
    with ZipFile(HERE / "book.zip", "x", ZIP_DEFLATED) as archive:
        for path in sorted(BOOK.rglob("*")):
            name = path.relative_to(BOOK)
            if name.parts[0] in KEPT:
                archive.write(path, name)


if __name__ == "__main__":
    main()
