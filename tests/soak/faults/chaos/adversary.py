"""Who strikes: a fleet and its servers, and the blows that they get."""

from __future__ import annotations

import contextlib
import itertools
import random
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

from soak.faults.chaos.blows import REMOTE, ROLES, Blow, bad_days, blows
from soak.faults.chaos.service import DRAIN, KINDS, Provider
from soak.faults.chaos.weather import Report, Times
from soak.faults.chaos.workers import start_worker, variables
from soak.faults.outages import OF_THE_DISK, Site, clocks_off, damage, kill, stopped
from support.agents import stormy
from support.deadlines import NEVER
from support.nats_servers import LinkedCluster, NatsServer

from agentbook import Book, crashlab
from agentbook import open as open_book
from agentbook.base.errors import JournalFull, JournalUnavailable, ServerError
from agentbook.base.settings import Settings
from agentbook.crashlab import HolderProcess
from agentbook.jetstream.client.refusals import ApiError
from agentbook.jetstream.client.streams import HISTORY, JOURNAL, RUNS, TASKS
from agentbook.jetstream.server import embedded

Servers = NatsServer | LinkedCluster | Site

AWAY = (JournalUnavailable, JournalFull, ServerError, TimeoutError)
"""With which a caller is let go while the server cannot serve."""

_WORKERS = [who for who, role in enumerate(ROLES) if role == "worker"]

_BLOWS_A_DAY = 8
"""Blows from one bad day to the next."""

_OVERDUE = 120.0
"""Seconds after which a run is left in peace until it ends."""

_RESUME_SECONDS = 90.0
"""The time from the start of a partition in which every worker must complete a new run.

Leaving a cut-off leader takes up to 26 seconds, and replacing a consumer that has no leader about 30 more.
"""


class Adversary(threading.Thread):
    """Deals the blows of a schedule to the fleet and its servers, until it is told to stop.

    Attributes:
        is_done: set once the last blow is over.
    """

    def __init__(
        self, settings: Settings, servers: Servers, provider: Provider, folder: Path, report: Report, times: Times
    ) -> None:
        super().__init__(name="adversary")
        self._weather = report.weather
        self._report = report
        self._times = times
        self._folder = folder
        self._settings = settings
        self._servers = servers
        self._provider = provider
        self._dealt = report.dealt
        self.is_done = threading.Event()
        self._calm = threading.Event()
        self._over = threading.Event()
        self._written = 0
        self._log = folder / "blows.log"
        self._outputs = (folder / "workers" / f"{number}.log" for number in itertools.count())
        (folder / "workers").mkdir()
        self._members = [self._begin(who, None) for who in range(len(ROLES))]
        self._book = open_book(url_of(servers), settings=settings, engine=False)

    def _begin(self, who: int, fault: crashlab.Fault | None) -> HolderProcess:
        url = url_of(self._servers, who)
        if ROLES[who] == "engine":
            return crashlab.holder(settings=self._settings, url=url, fault=fault)
        # A worker that stalls must have no open pull, which could receive the task of its own takeover.
        stalls = fault is not None and fault.kind == "stall"
        options = [
            f"--types={','.join(KINDS)},roll-call-{who}",
            f"--concurrency={1 if stalls else self._settings.concurrency}",
            f"--drain={DRAIN}",
            f"--broken={NEVER}",  # a restart would hide a worker that is stuck
            "--engine" if self._weather.is_orderly else "--no-engine",  # no other orderly blow stops an engine
        ]
        env = variables(self._settings, url) | self._provider.server.environment
        return start_worker(options, env, fault, next(self._outputs))

    def run(self) -> None:
        days = bad_days(self._weather.seed, self._weather.bad_days)
        try:
            for number, blow in enumerate(blows(self._weather.seed, self._weather.possible_blows)):
                self._wait_for(blow.after)
                if self._calm.is_set():
                    break
                with self._log.open("a") as log:
                    log.write(f"{time.time():.3f} {number} at record {self._written}: {blow}\n")
                self._times.blow = time.monotonic() + self._weather.longest + _OVERDUE
                if self._weather.bad_days and (number + 1) % _BLOWS_A_DAY == 0:
                    self._times.bad_day, self._times.next_batch = self._times.blow, 0.0
                    time.sleep(0.5 + 1.5 * blow.share)  # into the middle of that batch
                    self._bad_day(*next(days))
                    self._times.bad_day = time.monotonic()
                else:
                    self._deal(blow)
                self._times.blow = time.monotonic()
                self._revive()
            self._provider.come_back()
            self.is_done.set()
            # Who was begun with a fault may come to its failpoint only now.
            while not self._over.wait(0.5):
                self._revive()
        except BaseException as trouble:
            self._times.blow = self._times.bad_day = time.monotonic()
            self._report.violated(f"the adversary cannot go on: {trouble!r}")
            raise

    def calm(self) -> None:
        """No more blows; whoever falls by one that was dealt before is begun again."""
        self._calm.set()

    def end(self) -> None:
        """End the fleet."""
        self.calm()
        self._over.set()
        self.join()
        for member in self._members:
            member.end()
        self._book.close()

    def _hold_off(self) -> None:
        """While no run is under way, or one that is overdue or has seen a bad day: a kill could heal what is stuck."""
        while not self._calm.is_set():
            oldest = self._times.oldest_run
            if oldest is not None and oldest > max(self._times.bad_day, time.monotonic() - _OVERDUE):
                return
            self._calm.wait(0.2)
            self._revive(patience=3.0)

    def _wait_for(self, records: int) -> None:
        """Until so many records are written since the last blow: else the fleet would do nothing but begin."""
        for _ in range(100):
            self._hold_off()
            if self._calm.wait(0.1):
                return
            with contextlib.suppress(*AWAY):
                now = self._book.core.call(newest)
                if now >= self._written + records:
                    self._written = now
                    return
            # Perhaps it can only go on once one that is dead or stands still is back.
            self._revive(patience=3.0)

    def _revive(self, patience: float = 0.0) -> None:
        """Begin anew who has died at a failpoint, and wake who has stopped at one."""
        for who, member in enumerate(self._members):
            if member.process.poll() is not None:
                self._dealt["died at a failpoint" if member.state == "killed" else "could not open"] += 1
                member.end()
                self._members[who] = self._begin(who, None)
            elif member.state == "stalled":
                time.sleep(min(patience, self._weather.ack_wait))
                self._dealt["stalled at a failpoint"] += 1
                member.wake()

    def _deal(self, blow: Blow) -> None:
        member, role = self._members[blow.who], ROLES[blow.who]
        match blow.kind:
            case "kill":
                member.end()
                self._members[blow.who] = self._begin(blow.who, blow.fault)
            case "stall":
                member.stall()
                time.sleep(0.2 + blow.share * 1.5 * self._weather.ack_wait)  # longer than the ack wait, or not
                member.wake()
            case "duplicate":
                self._book.core.call(duplicate, blow.share)
            case "server":
                self._strike_server(blow.share)
            case "leader":
                self._book.core.call(step_down, blow.share)
            case "partition":
                self._partition(random.Random(blow.share))
            case "deploy":
                self._deploy()
            case "provider":
                # The next blows fall during the outage. `People` ends it when a conversation has no attempt left.
                self._provider.go_away(429 if blow.share < 0.5 else 503)
        self._dealt[f"{blow.kind} {role}" if blow.kind in ("kill", "stall") else blow.kind] += 1

    def _deploy(self) -> None:
        """Replace each worker in turn: start its successor, send SIGTERM, and wait for the exit."""
        for who in _WORKERS:
            old = self._members[who]
            self._members[who] = self._begin(who, None)
            self._members[who].wait_started()
            with old:
                old.wait_started()
                old.process.send_signal(signal.SIGTERM)
                end = time.monotonic() + _OVERDUE
                while old.process.poll() is None and time.monotonic() < end:
                    old.wake()  # it may stall at a failpoint
                    time.sleep(0.1)
                code = old.process.poll()
            if code is None or (code != 0 and self._weather.is_orderly):
                self._report.violated(f"after SIGTERM, worker {old.pid} has the exit code {code}: {old.ready_file}")

    def _bad_day(self, kind: str, dice: random.Random) -> None:
        site, say = self._servers, self._report.say
        seconds = self._weather.longest * dice.choice((0.04, 0.04, 0.3, 0.3, 0.3, 1))
        members = {f"{ROLES[who]} {member.pid}": member.pid for who, member in enumerate(self._members)}
        match kind:
            case "supervisor-killed":
                say(kind)
                kill(site.pids()["supervisor"])
            case "all-stopped":
                pids = members | site.pids()
                order = dice.sample(list(pids), len(pids))
                say(f"{kind} for {seconds:.0f} s; woken: {', '.join(order)}")
                with stopped(*(pids[name] for name in order), gap=dice.random()):
                    time.sleep(seconds)
            case "clock-jumps":
                pids = members | site.pids()
                whose = dice.choice((dice.sample(list(members), 1), list(members), ["server"], list(pids)))
                # The server's goes back first: a sleep that began while it was ahead would rightly last for hours.
                sign = -1 if "server" in whose else dice.choice((-1, 1))
                hours = sign * dice.choice((3, 40 * 24))  # past a time limit, or past the retention
                say(f"{kind} for {seconds:.0f} s, by {hours} h: {', '.join(whose)}")
                with clocks_off(*(pids[name] for name in whose), seconds=hours * 3600):
                    time.sleep(seconds)
            case "folder-copied":
                say(kind)
                self._open_a_copy(site)
            case "consumer-damaged":
                pattern = f"obs/*{dice.choice(('w-', 'w-', 'engine'))}*/{dice.choice(('o.dat', 'o.dat', 'meta.inf'))}"
                with site.server_gone():
                    file, cut = dice.choice(sorted(site.settings.dir.rglob(pattern))), dice.random() < 0.5
                    say(f"{kind}: {file.parent.name}/{file.name} is {'cut' if cut else 'flipped'}")
                    damage(file, cut=cut)
            case _:
                killed = kind in OF_THE_DISK and dice.random() < 0.4
                say(f"{kind} for {seconds:.0f} s{', and the supervisor is killed' * killed}")
                site.suffer(kind, seconds, kill_supervisor=killed)
        self._dealt[kind] += 1

    def _open_a_copy(self, site: Site) -> None:
        """A worker on a copy of the folder finds a server of its own, and does nothing that nobody has asked for."""
        settings, ledger = site.settings.replace(dir=self._folder / "copy"), self._folder / "copy" / "ledger"
        with stopped(*site.pids().values()):
            subprocess.run(["cp", "-a", site.settings.dir, settings.dir], check=True)
        ledger.touch()
        with (
            crashlab.holder(*stormy.SERVED, settings=settings, environment={"FLEET_LEDGER": str(ledger)}),
            open_book(settings=settings) as copy,
        ):
            assert embedded.status(settings).supervisor_pid != site.pids()["supervisor"], "a copy joined the original"
            for info in copy.runs("completed", limit=3):
                copy.purge(info.id)
            time.sleep(4 * self._weather.ack_wait)
            went_on = [info.id for info in copy.runs() if info.ended is None and info.status != "halted"]
        if went_on := went_on + ledger.read_text().splitlines():
            self._report.violated(f"a copy went on unasked: {went_on}")
        embedded.down(settings, force=True)
        shutil.rmtree(settings.dir)

    def _strike_server(self, share: float) -> None:
        struck = self._servers
        if isinstance(struck, Site):
            with struck.server_gone():
                time.sleep(0.2 + share * 2)
            return
        if isinstance(struck, LinkedCluster):
            struck = struck.servers[int(share * 3)]
        struck.kill()
        time.sleep(0.2 + share * 2)
        struck.start()
        if self._weather.cluster:
            self._wait_until_whole()

    def _partition(self, dice: random.Random) -> None:
        """Cut a server off from its peers: until every worker works again, or only while its clients are leaving."""
        cluster = self._servers
        number = dice.randrange(3)
        silently = dice.random() < 0.5
        lasting = dice.random() < 0.7
        how = "silenced" if silently else "closed"
        self._report.say(f"partition: the routes of n{number} are {how}{'' if lasting else ', briefly'}")
        settings = self._settings.replace(append_deadline=_RESUME_SECONDS)
        with (
            open_book(cluster.url_without(number), settings=settings, engine=False, worker=False) as majority,
            cluster.isolated(number, silently=silently),
        ):
            if lasting:
                self._call_the_roll(majority)
            time.sleep(dice.uniform(1, 12))
        self._wait_until_whole()

    def _call_the_roll(self, majority: Book) -> None:
        """Check that every worker completes a run that only it can execute."""
        started = time.monotonic()
        absent = {who: majority.start(getattr(stormy, f"roll_call_{who}"), "roll") for who in _WORKERS}
        while absent and time.monotonic() < started + _RESUME_SECONDS:
            time.sleep(0.5)
            self._revive()
            absent = {who: run for who, run in absent.items() if run.status != "completed"}
        for who, run in absent.items():
            self._report.violated(f"worker {who} has not resumed {_RESUME_SECONDS:g} s into a partition: {run.info}")
        if not absent:
            self._report.resumed.append(round(time.monotonic() - started, 1))

    def _wait_until_whole(self) -> None:
        """Two of three must be there: more than that is an outage, and shows nothing."""
        end = time.monotonic() + 60
        while time.monotonic() < end:
            with contextlib.suppress(JournalUnavailable, ServerError, ApiError):
                if self._book.core.call(whole):
                    return
            time.sleep(0.2)
        self._dealt["not whole after a minute"] += 1


async def newest(connection) -> int:
    found = await connection.last(JOURNAL, connection.names.subject("journal", ">"))
    return found.seq if found is not None else 0


async def whole(connection) -> bool:
    """Every server has caught up with every stream that matters."""
    for stream in (JOURNAL, HISTORY, TASKS, RUNS):
        cluster = (await connection.info(stream)).get("cluster") or {}
        if "leader" not in cluster or not all(each.get("current") for each in cluster.get("replicas", [])):
            return False
    return True


async def step_down(connection, share: float) -> None:
    """Another server leads one of the streams from now on."""
    stream = connection.names.stream((JOURNAL, TASKS, RUNS, HISTORY)[int(share * 4)])
    with contextlib.suppress(ApiError, JournalUnavailable):
        await connection.api.call(f"STREAM.LEADER.STEPDOWN.{stream}")


async def duplicate(connection, share: float) -> None:
    """An event that was delivered is delivered once more, under no id that the server knows."""
    last = await connection.last(HISTORY, connection.names.history("*"))
    if last is not None:
        event = await connection.at(HISTORY, max(1, last.seq - int(share * 20)))
        if event is not None:
            run = event.subject.split(".")[-2]
            await connection.publish_decided(connection.names.event(run), event.data)


def url_of(servers: Servers, who: int = 0) -> str | None:
    if isinstance(servers, Site):
        return servers.link.url if who in REMOTE else None
    return servers.url(who) if isinstance(servers, LinkedCluster) else servers.target.url
