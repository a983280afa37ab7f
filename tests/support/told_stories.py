"""Reads back what the chat, the timeline and the graph of a run have rendered, and compares it with `run.calls()`."""

import re
from collections import defaultdict
from itertools import pairwise
from typing import NamedTuple

from agentbook.views.words import ORIGINS, duration
from support.drawn_graphs import whole_drawing

_WORK = ("model", "tool", "step")
_EXECUTED = ("●", "↻", "✕ failed")
_SIGNS = "".join({"✕", *(word.sign for word in ORIGINS.values())})
_ORIGIN = re.compile(f"[{re.escape(_SIGNS)}] ({'|'.join(sorted(ORIGINS, key=len, reverse=True))})")
# The graph does not mark an ordinary call, and knows that a fence has interrupted what had waited before.
_IN_GRAPH = {
    "ran": ".",
    "resolved": "resolved|said",
    "started": "started|interrupted",
    "continued": "continued|interrupted",
}


class Told(NamedTuple):
    """A ``call`` or an ``undo`` by the call's position, a ``rollback``, or a ``takeover`` by the new process.

    Attributes:
        origin: what the row of one execution says about it, or ``failed``.
    """

    kind: str
    what: str = ""
    origin: str = ""

    def __str__(self):
        return " ".join(self).strip()


def _call(call, text):
    """Return an execution with the origin that a view's text names. Views word an open one differently."""
    if call.status == "open" and call.origin in ("started", "ran again", "continued"):
        return Told("call", call.position)
    found = _ORIGIN.search(text.replace("✗ duplicate of a call", "✓ already done"))  # the chat, if it has failed
    if found:
        return Told("call", call.position, found[1])
    return Told("call", call.position, "failed" if re.search("✕ failed|retried", text) else "ran")


def _executions(calls):
    """Return an iterator over the executions of each model request, tool call and step, by its position."""
    work = (call for call in calls if call.kind in _WORK)
    return {call.position: iter([execution.as_call() for execution in call.executions]) for call in work}


def _undo(named, calls):
    """Return the compensation of a call that is named by its position, and perhaps by its name after that."""
    positions = (call.position for call in calls if named in (call.position, f"{call.position} {call.name}"))
    return Told("undo", next(positions, named))


def in_timeline(timeline, calls):
    work = _executions(calls)
    told = []
    for row in timeline.to_json()["rows"]:
        cells = row["processes"]
        if row["position"] in work:
            # A cell says what its process met. The note says that the user has resolved the call since.
            latest = [*cells.values()][-1]
            is_resolved = "".join(row["notes"][-1:]).startswith("user said") and not re.search("↺|already", latest)
            told.append(_call(next(work[row["position"]]), "✓ resolved" if is_resolved else latest))
        elif row["call"].startswith("compensate ") and cells:
            told.append(_undo(row["call"].removeprefix("compensate "), calls))
        elif row["call"].startswith("rollback "):
            told.append(Told("rollback"))
        elif "took over" in cells.values() and "may have run" in "".join(row["notes"]):
            told.append(Told("takeover", [*cells][-1]))
    return told


def in_chat(chat, calls):
    work = _executions(calls)
    told = []
    for entry in chat.rows:
        takeover = re.match(r"Process \d+ was lost. Process (\d+) took over", entry.text)
        undo = re.match(r"compensation of (.*?)( failed: .*| \(.*| · .*)?$", entry.text)
        if entry.kind in ("call", "model") and entry.position in work:
            told.append(_call(next(work[entry.position]), entry.note))
        elif takeover:
            told.append(Told("takeover", takeover[1]))
        elif undo:
            told.append(_undo(undo[1], calls))
        elif entry.text.startswith("rollback "):
            told.append(Told("rollback"))
    return told


def _difference(name, told, expected):
    if told == expected:
        return
    same = next((at for at, pair in enumerate(zip(told, expected, strict=False)) if pair[0] != pair[1]), None)
    at = min(len(told), len(expected)) if same is None else same
    yield f"{name} tells {[*map(str, told[at : at + 3])]}, and the timeline {[*map(str, expected[at : at + 3])]}"


def _graph_disagreements(drawing, timeline, calls):
    """Compare the graph with the fences and the cells of the timeline. No call is merged, except in a long replay."""
    rows = timeline.to_json()["rows"]
    fences = [row["call"].replace(" ", "") for row in rows if row["call"].startswith("fence at")]
    drawn = [
        re.match(r"\D+\d+", label)[0] for label in drawing.labels.values() if re.match("fence(?!.*released)", label)
    ]
    yield from _difference("of fences, the graph", sorted(drawn), sorted(fences))
    work = {call.position for call in calls if call.kind in _WORK}
    for row in (row for row in rows if row["position"] in work):
        labels = defaultdict(str)
        # The node of a long replay cannot stand for a call in the process that has executed it.
        executors = {int(process) for process, cell in row["processes"].items() if cell.startswith(_EXECUTED)}
        for node, label in drawing.labels.items():
            may_include = label.startswith("↺") and drawing.processes[node] not in executors
            if drawing.positions[node] == row["position"] or may_include:
                labels[drawing.processes[node]] += label
        for process, cell in row["processes"].items():
            label = labels[int(process)] or labels[None]
            origin = "failed" if cell == "✕ failed" else _ORIGIN.match(cell)[1].replace(" ", "")
            pattern = _IN_GRAPH.get(origin, origin)
            if not re.search("." if labels[None] else pattern, label):  # without frames, replays are not drawn
                yield f"{row['position']} is {cell!r} in process {process}, but the graph has {label!r}"


def _total_disagreements(run, timeline, chat, calls):
    footer = chat.frame.summary
    if footer != str(timeline).splitlines()[1]:
        yield f"the chat's totals are {footer!r}, and the timeline's {str(timeline).splitlines()[1]!r}"
    shown = {noun: int(number.replace(",", "")) for number, noun in re.findall(r"([\d,]+) ([a-z]+?)s?\b", footer)}
    costs = run.costs().total
    expected = {
        "tool": len({call.key for call in calls if call.kind == "tool"}),
        "token": (costs.input or 0) + (costs.output or 0),
        "record": sum(len(part.journal()) for part in (run, *run.below.values())),
    }
    if "step" in shown:
        expected["step"] = len({call.key for call in calls if call.kind == "step" and call.status != "skipped"})
    for noun, number in expected.items():
        if shown.get(noun, 0) != number:
            yield f"the totals are {footer!r}, but there are {number} {noun}s"
    reported = sum(call.usage.get(name, 0) for call in calls for name in ("input_tokens", "output_tokens"))
    if reported != expected["token"]:
        yield f"the calls report {reported} tokens, and the costs {expected['token']}"
    total_ms = 1000 * timeline.to_json()["totals"]["seconds"]
    for call in calls:
        if call.kind in _WORK and (call.ms or 0) > total_ms + 0.01:
            yield f"{call.position} took {duration(call.ms)}, and the whole run {duration(total_ms)}"


def _replay_disagreements(timeline, chat, calls):
    """Compare the number in the chat's last line of a takeover with the column of that process."""
    lines = re.findall(r"Process (\d+) took over(?: and replayed (\d+))?", "\n".join(row.text for row in chat.rows))
    processes = [process for process, _ in lines]
    rows = timeline.to_json()["rows"]
    inputs = {call.position for call in calls if call.kind == "input"}
    for process, number in lines:
        replayed = sum(_is_replayed(row, process) for row in rows if row["position"] not in inputs)
        if processes.count(process) == 1 and int(number or 0) != replayed:
            yield f"the chat says that process {process} replayed {number or 0} calls, and the timeline {replayed}"


def _is_replayed(row, process):
    """Return whether a takeover has replayed a call. A new attempt that reuses a result makes a call of its own."""
    cells = row["processes"]
    if cells.get(process) != "↺ from the journal":
        return False
    return "reused from attempt" not in "".join(row["notes"]) or process != next(iter(cells))


def disagreements(run):
    """Yield each way in which the views of a `LoadedRun` differ in order, origins, takeovers or totals."""
    calls, timeline, chat = run.calls(), run.timeline, run.chat
    story = in_timeline(timeline, calls)
    rows = [told.what for told in story if told.kind == "call"]
    work = [call for call in calls if call.kind in _WORK]
    yield from _difference("run.calls()", [call.position for call in work], list(dict.fromkeys(rows)))
    for call in work:
        if rows.count(call.position) != len(call.executions):
            yield f"{call.position} has {len(call.executions)} executions, and {rows.count(call.position)} rows"
    yield from _difference("the chat", in_chat(chat, calls), story)
    yield from _graph_disagreements(whole_drawing(run), timeline, calls)
    yield from _replay_disagreements(timeline, chat, calls)
    yield from _total_disagreements(run, timeline, chat, calls)
    for one, other in pairwise(told for told in story if told.kind == "takeover"):
        if int(one.what) >= int(other.what):
            yield f"{one} is told before {other}"
