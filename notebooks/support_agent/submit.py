"""Submit a ticket, as a help desk's webhook would: `python submit.py TICKET MESSAGE`."""

import argparse

from support import support

import agentbook

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ticket")
    parser.add_argument("message")
    arguments = parser.parse_args()

    # Only workers execute the run, so this process needs no API key and can exit at any time.
    with agentbook.open(worker=False) as book:
        # The ticket names the run, so a webhook that is delivered twice starts one run.
        run = book.start(support, arguments.message, run_id=arguments.ticket)
        try:
            print(run.wait(until="pause"))
        except agentbook.RunWaiting:
            print(f"{run.id} is waiting, and a worker will finish it. See `agentbook pending`.")
