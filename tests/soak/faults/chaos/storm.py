"""A storm: many runs on a fleet whose members and servers are struck all the while, and what must hold after it."""

from __future__ import annotations

import os
import time
import traceback
from contextlib import ExitStack, closing
from pathlib import Path

from soak.faults.chaos.adversary import Adversary, url_of
from soak.faults.chaos.people import People
from soak.faults.chaos.service import Provider
from soak.faults.chaos.weather import Report, Times, Weather
from soak.faults.outages import Site
from support.agents.program import SLOW_TO_LOAD
from support.commands import preloaded
from support.nats_servers import LinkedCluster, NatsServer

from agentbook import open as open_book
from agentbook.base.settings import Settings


def storm(weather: Weather, folder: Path) -> Report:
    """Begin runs, strike whoever works on them, and say what is wrong as soon as it is."""
    report, times = Report(weather), Times()
    begun = time.monotonic()
    os.environ["FLEET_LEDGER"] = str(folder / "ledger")
    settings = Settings(
        namespace="storm",
        ack_wait=weather.ack_wait,
        restart_limit=2 if weather.is_orderly else 1000,  # the lowest shows a release that counts as a crash
        concurrency=4,
        replicas=3 if weather.cluster else 1,
    )
    with ExitStack() as ends:
        ends.enter_context(preloaded(*SLOW_TO_LOAD))
        provider = Provider()
        ends.enter_context(closing(provider.server))
        if weather.bad_days:
            servers = ends.enter_context(Site(folder, settings))
            settings = servers.settings
        else:
            servers = LinkedCluster(folder / "nats") if weather.cluster else NatsServer(folder / "nats")
            ends.callback(servers.kill)
            servers.start()
        book = ends.enter_context(open_book(url_of(servers), settings=settings, engine=False))
        people = People(book, url_of(servers), provider, folder, report, times)
        adversary = Adversary(settings, servers, provider, folder, report, times)
        adversary.start()
        try:
            _work(people, adversary, begun + weather.seconds)
            people.last_look()
        except Exception:  # noqa: BLE001 - reported, beside what was counted
            report.violated(f"the people cannot go on: {traceback.format_exc()}")
    report.took = round(time.monotonic() - begun, 1)
    return report


def _work(people: People, adversary: Adversary, until: float) -> None:
    try:
        while adversary.is_alive():
            if time.monotonic() < until and (people.casts or not people.all_begun):
                people.begin()
            else:
                adversary.calm()
            if adversary.is_done.is_set() and not people.casts:
                if not people.halted:
                    return
                people.resume_all()
            people.look()
            time.sleep(0.3)
    finally:
        adversary.end()
