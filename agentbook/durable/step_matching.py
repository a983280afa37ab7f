"""Step matching: which step of the journal does a call refer to? (durable/README.md, Step identity)

A step is identified by its name and the digest of its arguments. Calls that are equal in both are handled like this:

| equal calls | are |
|---|---|
| with different mutable or unserializable values | different steps, identified by those values (`_Variants`) |
| safe steps | different steps, identified by their task and their order in it |
| agents that only read | different steps, identified by their order |
| unsafe steps, other agents | one step, until the calling task has seen it fail or be compensated |

Each step has a unique name in the journal: ``charge``, ``charge·2``. Matching only finds that name. The gate decides
whether a step without a recorded outcome may start.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress

from agentbook import codec
from agentbook.codec.changed_classes import Classes, as_of, classes_in
from agentbook.durable.code_execution import CodeExecution, MatchedSteps, StepRequest, execution_of
from agentbook.durable.code_tasks import CodeTask
from agentbook.durable.replay_catch_up import may_have_effect
from agentbook.durable.step_functions import StepCall, argument_objects, check_returns, identity, step_call
from agentbook.durable.step_identity import ARGUMENT, Digests, changed_data, is_serializable
from agentbook.durable.tool_call_types import without_partial
from agentbook.errors import ConfigError
from agentbook.journal.fold import NamedStep
from agentbook.journal.workflow_records import Asked, NamedRecords
from agentbook.notices import AgentbookWarning


class NameIndex:
    """The names that calls of one kind have in the journal, by the name and digest that the code asks with."""

    __slots__ = ("_names", "_taken")

    def __init__(self, recorded: Iterable[tuple[str, str, str | None]]) -> None:
        """Index recorded calls, given as (name in the journal, name in the code, digest).

        A call that the user has just declared renamed has no digest, and matches the first new digest under its name.
        """
        self._names: dict[tuple[str, str | None], list[str]] = {}
        self._taken: dict[str, int] = {}  # each name, with the highest number that was appended to it
        for name, asked, digest in recorded:
            self._names.setdefault((asked, digest), []).append(name)
            self._taken[name] = 1

    def __contains__(self, call: tuple[str, str]) -> bool:
        return bool(self._names.get(call))

    def known(self, asked: str, digest: str) -> list[str]:
        """Return the journal names of the calls with this name and digest, in the order of their first use."""
        names = self._names.setdefault((asked, digest), [])
        if not names and (renamed := self._names.get((asked, None))):
            names.append(renamed.pop(0))
        return names

    def add(self, asked: str, digest: str) -> str:
        """Return a name for a new call: `asked` itself, unless another call has it."""
        name, number = asked, self._taken.get(asked, 0)
        while name in self._taken:
            number += 1
            name = f"{asked}·{number}"
        self._taken[asked], self._taken[name] = number or 1, 1
        self._names.setdefault((asked, digest), []).append(name)
        return name


def caller_fields(name: str, asked: str, task: CodeTask) -> dict[str, object]:
    """Return the record fields for a call's name in the code and its task's path, omitting default values."""
    fields: dict[str, object] = {} if name == asked else {"asked": asked}
    return fields | {"branch": list(task.path)} if task.path else fields


def _work(call: StepCall) -> str | None:
    """Return a digest of a call's code and arguments, without the name of its function or agent."""
    if not inspect.isroutine(without_partial(call.function)):
        return None  # callable objects of one class have the same code, whatever they do
    arguments = call.digest if call.agent is None else codec.value_digest(codec.encode(call.args[1]))
    if call.kwargs:
        with suppress(TypeError, ValueError):  # the function has no signature, or does not take these arguments
            bound = inspect.signature(call.function).bind(*call.args, **call.kwargs)
            arguments = step_call("by position", call.function, bound.args, bound.kwargs, in_cell=True).digest
    return f"{call.made_by and call.made_by.stored} {arguments[:16]}"


def _runs_once(call: StepCall) -> bool:
    return call.replay == "unsafe" and not (call.agent and call.agent.read_only)


def _as_first_written(call: StepCall, matched: MatchedSteps) -> StepCall:
    """Give an unsafe call the digest of the execution's first call with equal arguments, however they are written.

    Records are matched exactly: a time in another zone is equal, but a step may return another result for it.
    """
    if not _runs_once(call):
        return call
    value = call.digest if call.typed is None else codec.value_digest(call.typed)
    first = matched.first_digests.setdefault((call.asked, value), call.digest)
    return call if first == call.digest else call._replace(digest=first)


class _Variants:
    """Steps with an equal name and digest, and the mutable or unserializable values of each.

    Such a value may differ in a replay although the call is the same, as a client or a list of results does. So only
    the values that have differed between two of these calls within one execution identify a call.

    Attributes:
        distinct_by: the names of those values.
        digests: the values of each step, by its name in the journal.
    """

    def __init__(self) -> None:
        self.distinct_by: list[str] = []
        self.digests: dict[str, Digests] = {}
        self._groups: dict[Hashable, list[str]] = {}

    def distinguish(self, names: Iterable[str]) -> None:
        if new := set(names).difference(self.distinct_by):
            self.distinct_by, self._groups = sorted(new.union(self.distinct_by)), {}
            for name, digests in self.digests.items():
                self.like(digests).append(name)

    def add(self, name: str, digests: Digests) -> None:
        if name not in self.digests:
            self.like(digests).append(name)
        self.digests[name] = digests

    def like(self, digests: Digests) -> list[str]:
        """Return the names of the steps whose `distinct_by` values match `digests`."""
        return self._groups.setdefault(tuple(map(digests.get, self.distinct_by)), [])


class StepMatcher:
    """Matches the calls of a run's code with the steps of its journal, under one claim.

    Attributes:
        keys_taken: the names whose idempotency keys the code has read outside of their steps.
    """

    __slots__ = ("_classes", "_in_cell", "_index", "_named", "_objects", "_prefix", "_variants", "keys_taken")

    def __init__(self, named: NamedRecords, prefix: str, *, in_cell: bool) -> None:
        self.keys_taken: set[str] = set()
        self._named = named
        self._prefix = prefix
        self._in_cell = in_cell
        self._classes: dict[str, list[Classes]] = {}
        self._variants: dict[tuple[str, str | None], _Variants] = {}
        self._objects: dict[str, tuple[object, ...]] = {}  # what each unsafe step of a cell was last called with
        self._index = NameIndex(())
        self.read_journal()

    def read_journal(self) -> None:
        """Index the recorded steps. Call it again after an override, which may have renamed one."""
        steps = self._named.facts.steps
        # By their numbers and not by their records, because an earlier one may have been retried later.
        recorded = [(name, step) for name in sorted(sorted(steps), key=len) if (step := steps[name]).saga != name]
        self._index, self._variants = NameIndex((name, step.asked, step.args) for name, step in recorded), {}
        for name, step in recorded:
            record = step.first_record
            if record.classes:
                self._note_classes(step.asked, record.classes)
            if record.held and not step.renamed:
                variants = self._variants.setdefault((step.asked, step.args), _Variants())
                variants.distinguish(record.distinct_by or ())
                variants.add(name, record.held)

    def match(self, call: StepCall, task: CodeTask) -> StepCall:
        """Return a call under its name in the journal, with its metadata. Raise ConfigError if it is ambiguous."""
        execution, function = execution_of(task), identity(call.function)
        if call.is_event:
            return self._match_event(call._replace(caller=task), function)
        execution.order.note_call()
        matched = execution.matched
        call, classes = (call, None) if call.typed is None else self._with_recorded_classes(call)
        call = _as_first_written(call, matched)
        same_values, digests = matched.values.identify(call.mutable) if call.mutable else ((), {})
        arguments = call.asked, call.digest, same_values
        call, counter = self._counted(call, arguments, task, execution)
        request = StepRequest(function, arguments, counter)

        names = self._equal_steps(call, request, digests, matched)
        spent = self._spent(call, names, task) if names and counter is None else []
        position = len(spent) if counter is None else execution.counts.get(counter, 0)
        name = names[position] if position < len(names) else self._new_name(call, request, task, matched)

        if digests:
            self._refuse_shifted(call, name, (function, call.digest), digests, matched)
        if digests and counter is None and execution.since:
            self._refuse_other_object(call, name, digests)
        if call.agent is not None and name in matched.requests and name not in matched.finished:
            self._warn(call, "is called twice at once with equal arguments: both calls share one run of the agent.")

        if counter is not None:
            execution.counts[counter] = position + 1
        matched.requests[name] = request
        execution.unmatched.match(name)
        fields = caller_fields(name, call.asked, task)
        fields["args"] = call.digest
        call = call._replace(name=name, caller=task, metadata=fields)
        if digests:
            fields |= self._note_variant(call, digests, matched)
        if (step := self._named.facts.steps.get(name)) is not None and step.final_record is not None:
            self._warn_if_reused(call, step, digests, matched)
        if classes:
            fields["classes"] = classes
        if call.replay == "unsafe":
            fields["after"] = self._pinned_errors(task, spent) if spent else execution.visible_errors(task)
            if self._in_cell:
                fields |= {"function": function, "work": _work(call)}
                if call.described is None and (beside := next(iter(execution.awaited), name)) != name:
                    fields["beside"] = beside
                if execution.unmatched.given_up and call.role in (None, "tool"):
                    fields["instead_of"] = sorted(execution.unmatched.given_up)
        return call

    def match_group(self, asked: str, calls: Sequence[StepCall], task: CodeTask) -> tuple[str, Asked]:
        """Return the journal name and record fields for a `first_completed` or `as_completed` group of steps."""
        digest = codec.digest([[call.asked, call.digest] for call in calls])
        names, position = self._index.known(asked, digest), task.count((asked, digest))
        name = names[position] if position < len(names) else self._index.add(asked, digest)
        return name, {**caller_fields(name, asked, task), "args": digest}

    def _match_event(self, call: StepCall, function: str) -> StepCall:
        """Match the single step of a `book.once` run, ignoring its arguments."""
        if call.name not in self._named.facts.steps:
            check_returns(call)
        assert call.caller is not None, "`match` has set it"
        execution_of(call.caller).unmatched.match(call.name)
        intent: dict[str, object] = {"after": [], "function": function} if call.replay == "unsafe" else {}
        return call._replace(metadata={"args": call.digest, **intent})

    def _with_recorded_classes(self, call: StepCall) -> tuple[StepCall, Classes]:
        """Match a call whose argument classes have changed: return it with its recorded digest, and those classes."""
        classes = classes_in(call.typed)
        for earlier in self._classes.get(call.asked, ()) if call.what not in self._index else ():
            if earlier != classes and (call.asked, digest := codec.digest(as_of(call.typed, earlier))) in self._index:
                return call._replace(digest=digest), earlier
        self._note_classes(call.asked, classes)
        return call, classes

    def _note_classes(self, asked: str, classes: Classes) -> None:
        if classes and classes not in self._classes.setdefault(asked, []):
            self._classes[asked].append(classes)

    def _counted(
        self, call: StepCall, arguments: Hashable, task: CodeTask, execution: CodeExecution
    ) -> tuple[StepCall, Hashable | None]:
        """Return the call, and the key of the counter that numbers equal calls. Unsafe steps have no counter: None."""
        if _runs_once(call):
            return call, None
        if call.agent is not None or call.attached:
            return call, arguments
        # The first caller's digest does not depend on its task, so that a reordered list reuses its results. Nor does
        # that of a step inside another step, whose function may not run in a replay.
        is_nested = task.parent is None and task is not execution.root
        if not is_nested and execution.matched.first_callers.setdefault(arguments, task) is not task:
            call = call._replace(digest=codec.digest([call.digest, list(task.path)]))
        return call, (arguments, task)

    def _equal_steps(self, call: StepCall, request: StepRequest, digests: Digests, matched: MatchedSteps) -> list[str]:
        """Return the names of the steps that equal a call, in order. Raises ConfigError as `match`."""
        names = self._index.known(call.asked, call.digest)
        if names and request.counter is None:
            before = matched.requests.get(names[0], request).function
            if before != request.function:
                raise ConfigError(
                    f"Step {self._shown(call)!r} was called with {before} before, and now with {request.function} and "
                    "equal arguments. Give each of them a name of its own."
                )
        if digests and (first := matched.first_variants.get(call.what)) is not None:
            self._distinguish(call, digests, *first)
        if self._variants and (variants := self._variants.get(call.what)) and variants.distinct_by:
            names = variants.like(digests)
        if digests and names and matched.requests.get(names[0], request).arguments != request.arguments:
            raise self._indistinguishable(call, call.mutable)
        return names

    def _distinguish(self, call: StepCall, digests: Digests, first_name: str, first: Digests) -> None:
        """Find the mutable values in which a call differs from the first equal call, and match by them from now on."""
        variants = self._variants[call.what]
        differing = [name for name, digest in digests.items() if first.get(name) != digest]
        recorded = variants.digests.get(first_name, first)
        if any(recorded.get(name) != first.get(name) for name in differing):
            # The first call got the result of a step with other values, and these turn out to matter.
            raise self._indistinguishable(call, differing)
        variants.distinguish(differing)

    def _indistinguishable(self, call: StepCall, values: Iterable[str]) -> ConfigError:
        name = self._shown(call)
        return ConfigError(
            f"Cannot distinguish the calls of step {name!r}: they differ only in values that are mutable or cannot be "
            f"serialized ({', '.join(values)}), so a replay could give one the result of another. Create a client or "
            "a connection once, or inside the function. Otherwise pass an argument that identifies each call, or "
            f'give each a name of its own: f"{name} {{id}}".'
        )

    def _note_variant(self, call: StepCall, digests: Digests, matched: MatchedSteps) -> dict[str, object]:
        """Remember the mutable values of a call, and return the fields that record them."""
        variants = self._variants.setdefault(call.what, _Variants())
        matched.first_variants.setdefault(call.what, (call.name, digests))
        if call.name not in self._named.facts.steps or call.name not in variants.digests:
            variants.add(call.name, digests)
        return {"held": digests, "distinct_by": variants.distinct_by} if variants.distinct_by else {"held": digests}

    def _spent(self, call: StepCall, names: Sequence[str], task: CodeTask) -> list[str]:
        """Return the earlier tries of an unsafe step that `task` may have seen fail or be compensated, in order."""
        facts, spent = self._named.facts, list[str]()
        for name in names:
            receivers = execution_of(task).matched.finished.get(name, ())
            if not any(map(task.can_see, receivers)) or (step := facts.steps.get(name)) is None:
                break
            if step.marker and step.marker.child and step.marker.seq in facts.compensated:
                is_spent = True  # its answer no longer holds. The gate guards what the agent's rollback has left
            elif step.final_record is None:
                is_spent = facts.seen_error(name, execution_of(task).since, call.pinned_before) is not None
            else:
                is_spent = step.marker is not None and not may_have_effect(facts, name)
            if not is_spent:
                break
            spent.append(name)
        return spent

    def _pinned_errors(self, task: CodeTask, spent: Sequence[str]) -> list[int]:
        """Return the errors that a replay must raise again once an unsafe call has started."""
        visible = execution_of(task).visible_errors(task)
        earlier_tries = (self._named.facts.steps[name].error for name in spent)
        return visible + [error.seq for error in earlier_tries if error is not None and error.seq not in visible]

    def _new_name(self, call: StepCall, request: StepRequest, task: CodeTask, matched: MatchedSteps) -> str:
        """Check a call that is new, and return its name in the journal. Raises ConfigError as `match`."""
        name = self._shown(call)
        check_returns(call)
        self._named.writer.redactor.refuse_in_name(name)
        if task.after_block and call.replay == "unsafe" and call.asked in self._named.facts.steps:
            raise ConfigError(
                f"Step {name!r} is recorded, and is called again outside of the run's block, where a rerun of the "
                "cell is indistinguishable from a new call. Make the call inside `async with book.run(…) as run:`."
            )
        seen = execution_of(task).visible_errors(task) if task.execution.left and call.replay == "unsafe" else ()
        if seen and not {record.seq for record in self._named.facts.records()}.issuperset(seen):
            raise ConfigError(
                f"Step {name!r} follows an error in a block that has ended, and a later block has retried the failed "
                "step. Make the call inside `async with book.run(…) as run:`."
            )
        earlier = matched.mutating.get(argument_objects(call)) if matched.mutating else None
        if earlier and earlier.plain != call.plain and may_have_effect(self._named.facts, earlier.name):
            raise ConfigError(
                f"Step {name!r} has changed its argument, and is called again with the same object: that might do the "
                "same work twice. Make its function return the new data and leave its arguments unchanged."
            )
        if call.asked in self.keys_taken:
            first = matched.requests.get(call.asked)
            if first.arguments != request.arguments if first else call.asked in self._named.facts.steps:
                raise ConfigError(
                    f"Step {name!r} is called again with other arguments after run.key({name!r}) was read outside of "
                    "it. Both calls would use the same idempotency key, and a service would drop the second. Call "
                    f'run.key inside the function, or give each step a name of its own: f"{name} {{id}}".'
                )
        return self._index.add(call.asked, call.digest)

    def _changed_argument(self, name: str, digests: Digests) -> str | None:
        """Return the name of an unserializable argument that differs from the record, if the step was called once."""
        steps = self._named.facts.steps
        if (step := steps.get(name)) is None or step.final_record is None or step.renamed or f"{step.asked}·2" in steps:
            return None
        recorded = step.first_record.held or {}
        changed = (key for key in digests if key.startswith(ARGUMENT) and recorded.get(key) != digests[key])
        return next(changed, None)

    def _refuse_shifted(
        self, call: StepCall, name: str, kind: Hashable, digests: Digests, matched: MatchedSteps
    ) -> None:
        """Raise ConfigError if a call has the mutable value of a step whose result another call has received."""
        step = self._named.facts.steps.get(name)
        if value := matched.shifts.shifted(kind, digests, step and step.first_record.held):
            raise ConfigError(
                f"Step {self._shown(call)!r} differs from its neighbors only in {value}, and their order has changed. "
                "An earlier one has received the result of another, and the last would run again. Restore the order, "
                f"and add new calls at the end. In a new run, pass {value} or its id as an argument of the step."
            )

    def _refuse_other_object(self, call: StepCall, name: str, digests: Digests) -> None:
        """Raise ConfigError if a cell's unsafe step has only unserializable arguments, and one of them has changed."""
        objects = (*call.args, *call.kwargs.values())
        is_same = [*map(id, objects)] == [*map(id, self._objects.get(name, ()))]
        changed = None if is_same else self._changed_argument(name, digests)
        if changed and not any(is_serializable(each, stable=True) for each in objects):
            raise ConfigError(
                f"Step {name!r} is recorded, but {changed} differs now and no serializable argument identifies the "
                f"call. If it is the same call, for example with a new client, use run.renamed({name!r}, {name!r}). "
                "Otherwise pass an argument that identifies it, such as an id."
            )
        self._objects[name] = objects

    def _warn_if_reused(self, call: StepCall, step: NamedStep, digests: Digests, matched: MatchedSteps) -> None:
        """Warn if the caller gets a recorded result although it may expect a new one."""
        if call.saga not in (None, step.saga):
            return  # its saga refuses it
        if call.name in matched.finished:
            self._warn(call, "is recorded with equal arguments: its result is returned, and it is not repeated.")
        elif digests and not step.renamed:
            data = changed_data(call.function, call.mutable, digests, step.first_record.held or {})
            if changed := self._changed_argument(call.name, digests) or data:
                self._warn(call, f"returns its recorded result, although {changed} differs now.")

    def _warn(self, call: StepCall, what: str) -> None:
        name = self._shown(call)
        advice = f'To execute it again, give it a name of its own, such as f"{name} {{n}}".'
        warnings.warn(f"Step {name!r} {what} {advice}", AgentbookWarning, stacklevel=8)

    def _shown(self, call: StepCall) -> str:
        return call.asked.removeprefix(self._prefix)


def take_back(calls: Iterable[StepCall], task: CodeTask, group: tuple[str, Asked] | None = None) -> None:
    """Undo the matching of calls that returned no outcome, so that calling them again matches the same steps.

    Args:
        group: what `StepMatcher.match_group` returned for them, if anything.
    """
    execution, matched = execution_of(task), execution_of(task).matched
    for call in calls:
        if (request := matched.requests.pop(call.name, None)) is not None and request.counter is not None:
            execution.counts[request.counter] -= 1
        if matched.first_variants.get(call.what, ("",))[0] == call.name:
            del matched.first_variants[call.what]
    if group is not None:
        name, fields = group
        task.count((fields.get("asked", name), fields["args"]), -1)
