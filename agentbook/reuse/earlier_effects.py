"""What an effect is, and the decision about a new one if earlier versions of the code have had effects too.

A `journaled` block (`adapters/any_library/matching.py`) and a try (`reuse/tries.py`) keep their earlier calls
in different places, and both decide here. An earlier effect is *unmatched* until the present code has made an equal
call. **No effect starts unasked while an earlier one is unmatched**, because it may be that one in other words.

This module is pure.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from agentbook.durable.journal.records import Replay


def is_effect(replay: Replay, *, read_only: bool, takes_key: bool) -> bool:
    """Return whether a call is an effect, which edited code neither repeats nor replaces without an approval.

    A safe call that sends its idempotency key is safe only under that key, and a changed call has another one.

    Args:
        takes_key: True if the tool can obtain its key. A tool of an `Agent` needs the parameter ``call`` for that.
            Every tool of another library can, and so can any client object that it uses.
    """
    return replay == "unsafe" or (takes_key and not read_only)


class NewEffect(NamedTuple):
    """A call that the present code makes. `arguments` is a digest, and `key` is its ``once=`` key, if it has one."""

    tool: str
    arguments: str
    key: str | None = None


class EarlierEffect(NamedTuple):
    """A call that earlier code has made.

    Attributes:
        arguments: the digest of its arguments; two if a reviewer has changed them.
        key: its ``once=`` key, if it has one and has returned.
    """

    tool: str
    arguments: Collection[str]
    key: str | None = None

    def equals(self, new: NewEffect) -> bool:
        return self.tool == new.tool and new.arguments in self.arguments


class EffectDecision(NamedTuple):
    """What happens to a new effect. With neither `equal` nor `repeats`, it runs.

    Attributes:
        equal: the earlier effect whose outcome it receives.
        same_key: set if an earlier effect has its key, which keeps it from running again: the unmatched ones that do.
        repeats: the earlier effects that it may repeat. It needs an approval that shows them.
    """

    equal: str | None = None
    same_key: tuple[str, ...] | None = None
    repeats: tuple[str, ...] = ()


def decide_effect(
    new: NewEffect,
    unmatched: Mapping[str, EarlierEffect],
    *,
    not_reusable: Collection[str] = (),
    done_keys: Collection[str | None] = (),
    siblings: Iterable[NewEffect] = (),
) -> EffectDecision:
    """Decide about a new effect.

    Args:
        unmatched: the earlier effects by name, in the order in which equal ones are reused.
        not_reusable: the names of those whose outcome must not answer this call.
        done_keys: the keys of all earlier effects, also of matched ones.
        siblings: the calls that the same reply asks for and that have not started. What they match is separate work.
    """
    for name, earlier in unmatched.items():
        if earlier.equals(new) and name not in not_reusable:
            return EffectDecision(equal=name)
    if new.key is not None and new.key in done_keys:
        return EffectDecision(same_key=tuple(name for name, earlier in unmatched.items() if earlier.key == new.key))
    left = dict(unmatched)
    for sibling in siblings:
        asked_again = (name for name, earlier in left.items() if earlier.equals(sibling) and name not in not_reusable)
        left.pop(next(asked_again, ""), None)
    return EffectDecision(repeats=tuple(left))
