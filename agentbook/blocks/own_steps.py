"""The recorded steps that an edit may have dropped from a block (how-to/workflows.md, Limits of a block).

    async with book.run("invoice-42") as run:
        await run.step("pay", pay, 42)  # edited to: run.step("pay invoice", pay_invoice, "INV-42")

Nothing relates these two calls but their block. So an edited block must catch up with its own steps before a new unsafe
step starts, as a workflow must. Items are the exception: a statement that calls one function for each customer has not
dropped the customers of an earlier execution.

The block also tells a rerun from a second call. If three cells lock, unlock and lock a door, the third must not get the
result of the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from types import CodeType
from typing import NamedTuple, Protocol

from agentbook.durable.calls.replay.replay_catch_up import StepLike, may_have_effect
from agentbook.durable.calls.step_identity import identity
from agentbook.durable.journal.fold import Facts, NamedStep
from agentbook.durable.journal.records import BlockRelation, BlockSite

calling_line: ContextVar[tuple[CodeType | None, int]] = ContextVar("calling_line", default=(None, 0))
"""The code and the line at which a block has made the current call."""


class Block(Protocol):
    """The code of an executing block. `cell_identity/block_matching.py` observes it."""

    def site(self, code: CodeType | None, line: int, function: str) -> BlockSite: ...
    def relation(self, earlier: BlockSite, now: BlockSite, seen: object) -> BlockRelation: ...
    def contains(self, statement: str, code: CodeType | None, line: int) -> bool: ...


class SeenStep(NamedTuple):
    """The latest call of a step. A replay writes nothing, so the journal has only the first. Then `block` is None."""

    site: BlockSite
    block: Block | None


class OwnSteps:
    """Relates the calls of one execution of a block to the steps that earlier blocks have recorded."""

    def __init__(self, block: Block, seen: dict[str, SeenStep], owners: dict[str, SeenStep]) -> None:
        """All blocks of a claim share `seen`, with each step's latest call, and `owners`, with its own block's."""
        self._block = block
        self._seen = seen
        self._owners = owners
        self._sites: dict[str, BlockSite] = {}
        self._latest_at: dict[BlockSite, str] = {}
        self._overtaken: dict[tuple[BlockSite, BlockSite], bool] = {}
        self._calls: set[tuple[str, str]] = set()
        self._keys: set[str] = set()
        self._shared_with: set[str] = set()  # the cells whose steps this block has called again
        self._relations: dict[tuple[SeenStep, str], BlockRelation] = {}

    def note(self, facts: Facts, call: StepLike) -> BlockSite:
        """Note a call that has been matched, and return its site."""
        site = self._site_of(call)
        step = facts.steps.get(call.name)
        earlier = self._latest(step) if step else None
        if earlier is not None:
            self._shared_with.add(earlier.site.caller)
        if call.effect is not None:
            self._keys.add(call.effect.key)
        self._calls.add(_call_at(site))
        self._sites[call.name] = site
        self._latest_at[site] = call.name
        self._seen[call.name] = SeenStep(site, self._block)
        if step is None or not self._is_foreign(step, site):
            self._owners[call.name] = self._seen[call.name]
        return site

    def is_overtaken(self, facts: Facts, call: StepLike, name: str, excuse: Callable[[str], None]) -> bool:
        """Return whether an equal step is another block's, and a later effect may have undone it.

        A copy of a cell has all of its effects, and so has a cell that repeats the cells above it and adds a step.

        Args:
            excuse: receives such a step and the other items of its loop, of which the call is no edit.
        """
        step = facts.steps.get(name)
        if step is None or step.marker is None or step.marker.block is None or step.final_record is None:
            return False
        site = self._site_of(call)
        is_of_other_program = step.marker.block.program != site.program  # such as the original of a copied notebook
        if is_of_other_program or not self._is_foreign(step, site):
            return False
        # The first item of a loop decides for the others, and so does the user's answer about it.
        key = step.marker.block, site
        previous = facts.steps.get(self._latest_at.get(site, ""))
        if previous is not None and previous.marker is not None and previous.marker.source == "equal":
            self._overtaken[key] = False
        if key not in self._overtaken:
            self._overtaken[key] = self._precedes_other_effect(facts, step, *key)
            for item, other in facts.steps.items():
                if self._overtaken[key] and other.first_record.block == step.marker.block:
                    excuse(item)
        return self._overtaken[key]

    def _precedes_other_effect(self, facts: Facts, step: NamedStep, first: BlockSite, site: BlockSite) -> bool:
        later = (other for other in facts.steps.values() if other.first_record.seq > step.first_record.seq)
        for other in sorted(later, key=lambda other: other.first_record.seq):
            record = other.first_record
            if record.block is None:
                continue
            if not self._is_foreign(other, site):
                if record.name not in self._sites:
                    return False  # this block has come further before, and the rest has followed it
                if may_have_effect(facts, record.name):
                    return True  # this block has just had an effect of its own
                continue
            if may_have_effect(facts, record.name) and not self._repeats(record.block, first, site):
                return True
        return False

    def _repeats(self, effect: BlockSite, first: BlockSite, site: BlockSite) -> bool:
        """Return whether this block, which calls the step of `first` again, also stands for a later effect."""
        is_of_first_block = (effect.caller, effect.text) == (first.caller, first.text)
        if is_of_first_block and (first.caller == site.caller or effect.statement == first.statement):
            return True  # a script enters its run again, or one statement has started both steps
        if effect.text == site.text:
            return effect.caller in (first.caller, site.caller)
        code, line = calling_line.get() if is_of_first_block else (None, 0)
        return self._block.contains(effect.statement, code, line)

    def _is_foreign(self, step: NamedStep, site: BlockSite) -> bool:
        record = step.first_record
        if record.block is None:
            return False
        owner = self._owners.get(record.name) or SeenStep(record.block, None)
        return owner.block is not self._block and self._relation(owner, site) == "other"

    def _site_of(self, call: StepLike) -> BlockSite:
        code, line = (None, 0) if call.attached else calling_line.get()
        return self._block.site(code, line, identity(call.function))

    def function_of(self, call: StepLike) -> str:
        """Return the `BlockSite.function` of a call that has been matched."""
        site = self._sites.get(call.name)
        return "" if site is None else site.function

    def dropped(self, facts: Facts, call: StepLike, unmatched: Iterable[str]) -> list[str]:
        """Return the `unmatched` steps of this block that a new call may replace."""
        site = self._sites.get(call.name)
        if site is None:
            return []
        steps = (facts.steps[name] for name in unmatched)
        dropped = [step.first_record.name for step in steps if self._may_replace(call, site, step)]
        if dropped and any(self._precedents(facts, call, site)):
            return []
        return dropped

    def _may_replace(self, call: StepLike, site: BlockSite, step: NamedStep) -> bool:
        earlier = self._latest(step)
        if earlier is None:
            return False  # version 0.3.0 has recorded it
        if _call_at(earlier.site) in self._calls:
            return False  # the same call for another item
        if step.effect_key is not None and step.effect_key.key in self._keys:
            return False  # the block has received its result under another name
        if call.attached and not earlier.site.statement:
            return False  # a model may choose other tools in each execution

        has_equal_arguments = step.args == call.digest
        match self._relation(earlier, site):
            case "edited" | "lost":
                return True
            case "unknown":
                return has_equal_arguments or earlier.site.caller in self._shared_with
            case "same":
                # The statement takes its name and its function from variables, which may have been edited.
                return has_equal_arguments and earlier.site.statement == site.statement
            case "other":
                # Another cell may have called this cell's step again, for its result.
                first = step.first_record.block
                if first is None or first.cell != site.cell or earlier.site.cell == site.cell:
                    return False
                return self._relation(SeenStep(first, None), site) == "edited"

    def _precedents(self, facts: Facts, call: StepLike, site: BlockSite) -> Iterator[NamedStep]:
        """Yield the steps which show that a call replaces nothing."""
        key = call.effect.key if call.effect else None
        for step in facts.steps.values():
            if step.effect_key is not None and step.effect_key.key == key:
                yield step  # the key prevents a second effect
            first = step.first_record.block
            if first is None or not site.statement or _call_at(first) != _call_at(site):
                continue
            is_same_block = first.text == site.text or self._relation(SeenStep(first, None), site) != "other"
            if is_same_block:
                yield step  # it has made this call before, for another item

    def _latest(self, step: NamedStep) -> SeenStep | None:
        record = step.first_record
        if record.block is None:
            return None
        return self._seen.get(record.name) or SeenStep(record.block, None)

    def _relation(self, earlier: SeenStep, site: BlockSite) -> BlockRelation:
        key = earlier, site.version
        if key not in self._relations:
            self._relations[key] = self._block.relation(earlier.site, site, earlier.block)
        return self._relations[key]


def _call_at(site: BlockSite) -> tuple[str, str]:
    return site.statement, site.function
