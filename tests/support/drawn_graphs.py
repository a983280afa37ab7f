"""Reads a graph back from its DOT and Mermaid source, and compares it with what the functions of a program logged."""

import html
import re
from collections import defaultdict
from itertools import pairwise, permutations, product
from unittest.mock import patch

from agentbook.views.graph import run_graph

_NOT_EXECUTED = re.compile(r"↺|outcomeunknown|resolved|∅")


def _compact(text):
    """Return the text of a label without spaces, because a long line is wrapped."""
    one_line = re.sub(r"\\n|<br/>|#8288;", "", text.replace("\\\\", "&#92;"))
    return "".join(html.unescape(one_line).split())


def _parsed(source, node, frame, edge):
    """Return the label and the frames of each node, and the arrows. The other arguments are patterns of lines."""
    nodes, arrows, frames = {}, [], []
    for line in map(str.strip, source.splitlines()):
        if found := re.match(edge, line):
            arrows.append(found.groups())
        elif found := re.match(node, line):
            nodes[found[1]] = (_compact(found[2]) or "join", tuple(frames))
        elif found := re.match(frame, line):
            frames.append(_compact(found[1]))
        elif line in ("}", "end"):
            del frames[-1:]
    return nodes, arrows


class Drawing:
    """A graph on which both formats agree.

    Attributes:
        labels: the label of each node, without spaces.
        processes: the number in the frame around each node; None outside of frames.
        fences: the nodes between those frames.
    """

    def __init__(self, graph):
        dot = _parsed(
            graph.to_dot(), r'(n\d+) \[label="?(.*?)"? class=', r'color.* label="?(.*?)"? labelj', r"(n\d+) -> (n\d+)"
        )
        entities = re.sub(r"#\d+;", r"&\g<0>", graph.to_mermaid())
        mermaid = _parsed(entities, r'(n\d+)\W+?"(.*)"', r'subgraph c\d+\["(.*)"', r"(n\d+) -.* (n\d+)$")
        assert dot == mermaid, f"The formats differ in their arrows or in {dot[0].items() ^ mermaid[0].items()}"
        nodes, self.arrows = dot
        self.labels = {node: label for node, (label, _) in nodes.items()}
        self.positions = {node.id: node.position for node in graph.nodes}
        self.processes = dict.fromkeys(nodes)
        for node, (_, frames) in nodes.items():
            if frames and frames[0].startswith("process"):
                self.processes[node] = int(frames[0].removeprefix("process"))
        self.fences = [node for node, (label, frames) in nodes.items() if label.startswith("fence") and not frames]
        self._next = defaultdict(list)
        for source, target in self.arrows:
            self._next[source].append(target)

    def after(self, node, avoiding=()):
        """Return the nodes that the arrows from a node lead to."""
        reached = [node]
        for later in reached:
            reached += [target for target in self._next[later] if target not in reached and target not in avoiding]
        return reached[1:]

    def ways_around_fences(self):
        for node, process in self.processes.items():
            for later in self.after(node, avoiding=self.fences) if process else ():
                if self.processes[later] not in (None, process):
                    yield f"{self.labels[node]} leads to {self.labels[later]} past no fence"

    def redundant_arrows(self):
        for source, target in self.arrows:
            if any(target in self.after(other) for other in self._next[source]):
                yield f"the arrow from {self.labels[source]} to {self.labels[target]} is redundant"


def whole_drawing(run, columns=10_000):
    """Return a run's unfolded graph, by default for a page so wide that no calls are merged."""
    with patch.object(run_graph, "_COLUMNS", columns):
        return Drawing(run.graph(folded=False))


def _logged_name(label, call, program):
    """Return the `Execution.what` of the function that a node stands for; None if the program logs none for it."""
    if call is None or call.child or call.saga == call.name or call.kind in ("sleep", "question"):
        return None
    if call.kind == "model":
        return f"request{call.turn} {(call.parent or program).name}"
    return f"undo {call.name}" if label.startswith("↩") else call.name


def departures_from_log(drawing, calls, program, log):
    """Yield each way in which a graph without merged calls departs from the starts and ends in `log`."""
    by_position = {call.position: call for call in calls}
    unmatched = list(log)
    executions = {}
    for node in sorted(drawing.labels, key=lambda node: int(node[1:])):
        label = drawing.labels[node]
        what = _logged_name(label, by_position.get(drawing.positions[node]), program)
        if what is None or _NOT_EXECUTED.search(label):
            continue
        candidates = [one for one in unmatched if one.what == what and drawing.processes[node] in (None, one.process)]
        if candidates:
            executions[node] = candidates[0]
            unmatched.remove(candidates[0])
        elif not re.search("interrupted|started|ranagain", label):  # a process may die between an intent and its call
            yield f"{label} is drawn, but its process has not executed it"
    for execution in unmatched:
        if execution.has_intent or execution.is_undisturbed:
            yield f"{execution} is not drawn"

    reached = {node: drawing.after(node) for node in drawing.labels}
    for (node, one), (other_node, other) in permutations(executions.items(), 2):
        has_path = other_node in reached[node]
        if one.process != other.process:
            if has_path != (one.process < other.process) and drawing.fences:
                yield f"{one} and {other} are not drawn in the order of their processes"
        elif has_path and one.end > other.start:
            yield f"a path leads from {one} to {other}, which started before that ended"
        elif not has_path and one.end < other.start and _must_be_ordered(program, one.what, other.what):
            yield f"no path leads from {one} to {other}, which waited for it"
    yield from _paths_between_tasks(program, executions, reached)
    for node, label in drawing.labels.items():
        for other_node, other in executions.items():
            if label == f"approvalof{other.what}" and other_node not in reached[node]:
                yield f"no path leads to {other} from its approval"


def _must_be_ordered(program, one, other):
    return not program.may_overlap(one, other) and not _share_background_task(program, {one, other})


def _share_background_task(part, names):
    """Return whether two steps are in consecutive gathers beside a background task, which makes one group of both."""
    if part.kind == "parallel" and part.is_serial:
        gathers = (pair for pair in pairwise(part.parts[1].parts) if pair[0].kind == pair[1].kind == "parallel")
        return names <= {name for pair in gathers for gather in pair for name in gather.names()}
    return any(_share_background_task(inner, names) for inner in part.parts)


def _paths_between_tasks(part, executions, reached):
    """Yield each path between two sibling tasks that have overlapped in one process, directly or through others."""
    for inner in part.parts:
        yield from _paths_between_tasks(inner, executions, reached)
    if part.kind != "parallel" or part.is_serial:  # a parent's own steps keep their order with a background task
        return
    tasks = defaultdict(list)
    for node, execution in sorted(executions.items(), key=lambda entry: entry[1].start):
        for lane in part.parts:
            if execution.what in lane.names():
                tasks[execution.process, lane.name].append(node)
    groups, group_starts, ends = defaultdict(list), {}, defaultdict(int)
    for (process, _), nodes in tasks.items():
        start = executions[nodes[0]].start
        if start >= ends[process]:
            group_starts[process] = start
        groups[group_starts[process]].append(nodes)
        ends[process] = max(ends[process], *(executions[node].end for node in nodes))
    for group in groups.values():
        for task, other_task in permutations(group, 2):
            for node, other in product(task, other_task):
                if other in reached[node]:
                    yield f"a path leads from {executions[node]} to {executions[other]} in a parallel task"


def hidden_trouble(whole, merged, calls):
    """Yield the trouble in a graph without merged calls that another form does not show in the same process."""
    names = {call.position: call.name for call in calls}
    if [*map(whole.labels.get, whole.fences)] != [*map(merged.labels.get, merged.fences)]:
        yield "the fences differ"
    for node, label in whole.labels.items():
        in_frame = [text for other, text in merged.labels.items() if merged.processes[other] == whole.processes[node]]
        name = names.get(whole.positions[node], "")[:1]  # steps may be counted as `e*`
        for state in re.findall("✕failed|✕interrupted|outcomeunknown|writerefused", label):
            if not any(state in text and name in text for text in in_frame):
                yield f"{label} is hidden"
