"""Chat, timeline, graph and `run.calls()` tell one story of a generated program, and it is what really happened.

To repeat one program: ``SEED=123 pytest tests/unit/views/test_one_story.py``. ``STORIES=2000`` runs more of them.
"""

import asyncio
import os
import random
from collections import defaultdict
from itertools import combinations, product

import pytest
from support.drawn_graphs import Drawing, departures_from_log, hidden_trouble, whole_drawing
from support.program_hosts import HOSTS, World
from support.saga_trees import Fault, lived_through, saga_tree, watched
from support.tiers import times
from support.told_stories import Told, disagreements, in_timeline

from agentbook.views.timeline.slider import Past

pytestmark = pytest.mark.filterwarnings("ignore::agentbook.base.notices.AgentbookWarning")

STORIES = int(os.environ.get("STORIES") or times(100))


# A rollback closes a call of a nested sub-agent long after both were interrupted.
LATE_INTERRUPTION = 744
# An unsafe call is interrupted, is said not to have happened, and is interrupted again.
TWICE_INTERRUPTED = 949


def seeds(number, *rare):
    return [int(os.environ["SEED"])] if os.environ.get("SEED") else [*range(number), *rare]


def faults_for(seed, places):
    """Return a kill or a stall of the first process, and sometimes another one of its successor."""
    rng = random.Random(f"{seed} faults")
    first = rng.randint(2, places)
    nths = [first, rng.randint(2, 12)] if rng.random() < 0.3 else [first]
    return [Fault(nth, rng.choice((None, None, 0.5, 4, 9, 500))) for nth in nths]


def departures(run, program, ledger):
    """Yield each way in which the views depart from the ledger. The views must already agree with each other."""
    calls = run.calls()
    story = in_timeline(run.timeline, calls)
    names = {call.position: call.name for call in calls}
    prefixes = {"call": "", "undo": "undo "}
    places = defaultdict(list)
    for place, told in enumerate(story):
        if told.kind in prefixes:
            places[prefixes[told.kind] + names[told.what]].append(place)
    # What a stalled process does after the takeover overlaps with everything.
    in_time = [done for done in ledger if not done.is_late]
    yield from _wrong_origins(calls, program, ledger)
    shown = [what for what in dict.fromkeys(done.what for done in in_time) if what in places]
    for first, second in combinations(shown, 2):
        if not program.may_overlap(first, second) and places[first][0] > places[second][0]:
            yield f"{first} happened before {second}, but is told after it"
    recorded = {(name, process) for name, process, _ in executions_in(run.timeline, names)}
    for done in in_time:
        takeover = Told("takeover", str(done.process))
        is_recorded = (done.what, done.process) in recorded or (done.what.startswith("undo") and done.what in places)
        if takeover in story and is_recorded and story.index(takeover) > places[done.what][-1]:
            yield f"process {done.process} did {done.what}, which is told before it took over"
    labels = [row.label for row in run.timeline.rows()]
    first_incident = next((label for label in labels if label.startswith(("halted", "fence"))), "")
    if first_incident.startswith("halted"):
        yield "only a takeover halts these programs, but a halt is told before it"
    if run.info.ended:
        yield from (f"{done.what} happened, but is not told" for done in in_time if done.what not in places)
        happened = {done.what for done in ledger}
        yield from (f"{what} is told, but did not happen" for what in places if "undo" in what and what not in happened)


def executions_in(timeline, names):
    """Yield the name, the process and the cell of each row that shows an execution of a call."""
    for row in timeline.rows():
        if row.position in names:
            process, cell = next(iter(row.cells.items()))
            yield names[row.position], process, cell.text


def miscounted(run, program, log):
    """Yield each way in which the timeline's rows, and so the chat's, depart from the logged executions."""
    rows = list(executions_in(run.timeline, {call.position: call.name for call in run.calls()}))
    for name in {effect.name for effect in program.effects()}:
        logged = [execution for execution in log if execution.what == name]
        for process in {execution.process for execution in logged} | {row[1] for row in rows if row[0] == name}:
            cells = [cell for what, number, cell in rows if (what, number) == (name, process)]
            ended = [cell == "✕ failed" for cell in cells if cell.startswith(("●", "↻", "✕ failed"))]
            own = [execution for execution in logged if execution.process == process]
            # A fault may keep the outcome of a process's last execution from the journal.
            failures = [execution.has_failed for execution in own]
            certain = sum(execution.is_undisturbed for execution in own)
            intents = sum(execution.has_intent for execution in own)
            if ended != failures[: len(ended)] or len(ended) < certain or len(cells) < intents:
                yield f"process {process} has the rows {cells} for {name}, whose executions were {own}"


def misplaced_refusals(run, program, ledger, fenced_at):
    """Yield each effect that the timeline shows on the wrong side of a refused write."""
    names = {call.position: call.name for call in run.calls()}
    places, refusals = {}, {}
    for place, row in enumerate(run.timeline.rows()):
        if row.position in names:
            places[names[row.position]] = place
        elif row.label.startswith("compensate "):
            places["undo " + names[row.label.split()[1]]] = place
        refusals |= {process: place for process, mark in row.cells.items() if mark.text.startswith("⊘")}
    if len(refusals) != len(run.refused):
        yield f"{len(run.refused)} processes met their fence, but {len(refusals)} are told"
    latest = {done.what: done for done in ledger if not done.is_late and done.what in places}
    for (process, place), done in product(refusals.items(), latest.values()):
        if done.began > fenced_at[process] and places[done.what] < place:
            yield f"{done.what} happened after process {process} was refused, but is told before"
        # The rows of one lane stay together, so a later row of another lane may come first.
        is_in_lane = any(program.may_overlap(done.what, effect.name) for effect in program.effects())
        if done.ended < fenced_at[process] and places[done.what] > place and not is_in_lane:
            yield f"{done.what} happened before process {process} was refused, but is told after"


def _wrong_origins(calls, program, ledger):
    effects = {effect.name for effect in program.effects()}
    done_by = {(done.what, done.process) for done in ledger}
    for call in calls:
        if call.name not in effects or call.status == "open":
            continue
        for process, origin in call.origins.items():
            was_executed = (call.name, process) in done_by
            if origin in ("ran", "ran again") and not was_executed:
                yield f"{call.position} {origin} in process {process}, which has not executed it"
            if origin in ("from the journal", "resolved", "skipped") and was_executed:
                yield f"{call.position} is {origin} in process {process}, which has executed it"


def misdrawn(run, program, log):
    """Yield each way in which the graph of an ended run departs from the logged starts and ends, or hides trouble."""
    calls = run.calls()
    whole = whole_drawing(run)
    yield from departures_from_log(whole, calls, program, log)
    yield from whole.redundant_arrows()
    for drawing in (whole, whole_drawing(run, columns=1), Drawing(run.graph(folded=True))):
        yield from drawing.ways_around_fences()
        yield from hidden_trouble(whole, drawing, calls)


@pytest.mark.rule("one-story")
@pytest.mark.rule("graph-is-true")
def test_all_views_tell_what_happened_in_a_saga_with_sub_agents():
    for seed in seeds(STORIES, LATE_INTERRUPTION, TWICE_INTERRUPTED):
        program = saga_tree(seed)
        _, undisturbed, places = lived_through(program)
        faults = faults_for(seed, places)
        end, world, _ = lived_through(program, faults)
        assert end in ("completed", "aborted"), f"SEED={seed}"
        for run, ledger in (*undisturbed.seen, *world.seen):
            wrong = list(disagreements(run)) or list(departures(run, program, ledger))
            if run.refused:
                wrong += misplaced_refusals(run, program, ledger, world.fenced_at)
            assert not wrong, f"SEED={seed}: {wrong[0]}\n{program}\n{faults}\n\n{run.timeline}\n\n{run.chat}"
        for lived in (undisturbed, world):
            run, _ = lived.seen[-1]
            wrong = [*miscounted(run, program, lived.log), *misdrawn(run, program, lived.log)]
            assert not wrong, (
                f"SEED={seed}: {wrong[0]}\n{program}\n{faults}\n\n{run.timeline}\n\n{run.graph(folded=False)}"
            )


def stale_stops(timeline):
    """Yield the stops at which an export, which keeps one `Past`, differs from the live card, which makes new ones."""
    count = len(Past(timeline).stops)
    live = {number: list(Past(timeline).pages_at(number)) for number in range(1, count + 1)}
    for stride in (1, 7):
        moving = Past(timeline)
        numbers = [*range(1, count + 1, stride), 1]
        yield from (number for number in numbers if list(moving.pages_at(number)) != live[number])


def test_a_slider_that_moves_forward_shows_what_a_new_one_does():
    for seed in seeds(STORIES // 10):
        program = saga_tree(seed)
        _, _, places = lived_through(program)
        _, world, _ = lived_through(program, faults_for(seed, places))
        run, _ = world.seen[-1]
        assert not list(stale_stops(run.timeline)), f"SEED={seed}"


def crashed(host, seed):
    """Return a generated program, and its run after a crash and a recovery."""
    rng = random.Random(f"{host} {seed}")
    program = HOSTS[host].generate(seed, (), HOSTS[host].features)
    first = HOSTS[host](World(), program, rng)
    first.execute()
    _, left = HOSTS[host](rng.choice(first.crashes), program, rng).execute()
    return program, asyncio.run(watched(left))


@pytest.mark.parametrize("host", HOSTS)
def test_a_slider_that_moves_forward_over_a_crash_shows_what_a_new_one_does(host):
    for seed in seeds(STORIES // 20):
        _, run = crashed(host, seed)
        assert not list(stale_stops(run.timeline)), f"SEED={seed}"


@pytest.mark.parametrize("host", HOSTS)
def test_all_views_agree_on_a_program_that_has_crashed(host):
    for seed in seeds(STORIES // 10):
        program, run = crashed(host, seed)
        wrong = list(disagreements(run))
        assert not wrong, f"SEED={seed}: {wrong[0]}\n{program.source}\n\n{run.timeline}\n\n{run.chat}"
