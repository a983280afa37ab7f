"""The CLI commands for runs. They only parse and print; `book/commands/operations.py` does the work."""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal

import typer
from rich.cells import cell_len, set_cell_size
from rich.progress import track

from agentbook.base.errors import FormatVersion, JournalError, JournalTruncated, JournalUnavailable, UsageError
from agentbook.base.notices import one_message, printable
from agentbook.base.times import parse_duration
from agentbook.base.value_lines import lines_of
from agentbook.book import Book, Run, RunInfo
from agentbook.book.commands import operations
from agentbook.book.commands.effects import unsettled_keys
from agentbook.book.commands.options import ResumeFilters, TypedApproval, TypedOutcome
from agentbook.book.commands.typed_answers import TypedText
from agentbook.book.listings import DEFAULT_LIMIT, read_figures
from agentbook.book.run import execute, next_steps
from agentbook.book.tries import newest_try
from agentbook.book.waiting.waiting_reasons import for_this_book
from agentbook.cli.output import BAD_NEWS, AsJson, RunId, as_json, bad_news, console, say, say_lines, short_duration
from agentbook.durable.journal.records import Commit, Pause, Record
from agentbook.durable.runs import storage
from agentbook.durable.runs.retention import WhyKept, old_runs
from agentbook.views.graph.formats import Direction, Format
from agentbook.views.run_facts import RunFigures
from agentbook.views.timeline.text import legend
from agentbook.views.untrusted_text import prose, visible, whole
from agentbook.views.words import joined, plural, still_waits

Force = Annotated[bool, typer.Option("--force", help="Take the run over from a live holder, and fence it.")]
_MOST_JOURNALS = 1000
"""The number of newest runs whose journals a list reads, so that a list of all runs stays fast."""

_NAMED = 5
_WHY_KEPT: dict[WhyKept, str] = {
    "notebook": "of notebooks, cells or batches: add --notebooks to remove them",
    "unresolved": "because of an unresolved outcome: resolve the call, or purge each run by its id",
    "unreadable": "whose journal cannot be read: purge each run by its id",
}

_MIN_CAUSE_WIDTH = 24
"""The minimum width of the cause column. With less room, the cause gets its own line."""


SealKey = Annotated[list[str] | None, typer.Option("--key", help="Require a seal that is signed by this public key.")]
Id = Annotated[str | None, typer.Option("--id", help="An idempotency key: repeating it returns the original input.")]

_ENVELOPE = {"v", "kind", "run", "step", "n", "at", "seq", "claim", "iteration", "attempt"}

Call = Annotated[str, typer.Argument(metavar="CALL", help="Its position, as shown by `pending`.", show_default=False)]
Decider = Annotated[str | None, typer.Option("--by", help="Who decided, if that is not you.")]
Why = Annotated[str | None, typer.Option(help="A reason to store with the run.")]
Reason = Annotated[str | None, typer.Option("--reason", help="A reason, which the model receives.")]


def runs(
    book: Book,
    status: Annotated[str | None, typer.Option(help="Only runs with this status, as the table shows it.")] = None,
    label: Annotated[str | None, typer.Option(help="Only runs with this label: NAME or NAME=VALUE.")] = None,
    agent: Annotated[str | None, typer.Option(help="Only runs of this agent, workflow or handler.")] = None,
    batch: Annotated[str | None, typer.Option(help="Only the rows of this batch.")] = None,
    since: Annotated[str | None, typer.Option(help="Only runs started since this time: 7d, 12h or 2026-03-01.")] = None,
    until: Annotated[str | None, typer.Option(help="Only runs started before this time.")] = None,
    limit: Annotated[int, typer.Option(help="The maximum number of runs.")] = DEFAULT_LIMIT,
    everything: Annotated[bool, typer.Option("--all", help="List all matching runs, without a limit.")] = False,
    json: AsJson = False,
) -> None:
    """List the runs, newest first."""
    most = None if everything else limit
    found = book.runs(status, label, most, agent=agent, batch=batch, since=since, until=until)
    is_filtered = any((status, label, agent, batch, since, until))
    if json:
        as_json(found)
    elif not found and is_filtered:
        say("No run matches. `agentbook runs` lists all of them.")
    elif not found:
        place = f" in {book.settings.dir.absolute()}" if book.core.embedded else ""
        say(f"No runs yet{place}. Start one in a notebook or a script, or see `agentbook demo`.")
    else:
        width = console.width if console.is_terminal else None
        figures = read_figures(book, [info.id for info in found[:_MOST_JOURNALS]])
        for line in table(found, width, book.core.connection.clock.now(), figures):
            say(line)
    if found.truncated:
        typer.echo(f"This list has only the newest {plural(len(found), 'run')}. For all, add --all.", err=True)


def show(
    run: Run,
    full: Annotated[bool, typer.Option("--full", help="Do not truncate text or leave out rows.")] = False,
    json: AsJson = False,
) -> None:
    """Show a run's timeline: its calls, replays and takeovers."""
    with whole() if full else nullcontext():
        timeline = run.timeline
        info = run.info
        if json:
            as_json({"run": info, "timeline": timeline.to_json()})
            return
        shown = timeline.to_text(commands=True)
        say_lines(shown)
        trace = _traceback(run) if full else None
        if trace is not None:
            say_lines(one_message(prose(trace)))
        elif info.location:
            say(f"raised at {visible(info.location, 200)}")
        say_lines(legend(shown), "dim")
        if "…" in shown and not full:
            say(f"… marks truncated text: see `agentbook show {run.id} --full`", "dim")


def _traceback(run: Run) -> str | None:
    last = next(reversed(run.journal()), None)
    if isinstance(last, Commit | Pause) and last.error is not None:
        return last.error.traceback
    return None


def resume(
    book: Book,
    runs: Annotated[list[str] | None, typer.Argument(metavar="RUN…", help="One or more run ids.")] = None,
    all: Annotated[bool, typer.Option("--all", help="Resume every matching run that needs no decision.")] = False,  # noqa: A002 - the option's name
    force: Force = False,
    trusted: Annotated[bool, typer.Option("--trusted", help="First trust all code in this copy of a book.")] = False,
    *,
    options: ResumeFilters,
    json: Annotated[bool, typer.Option("--json", help="With --all, print the report as JSON.")] = False,
) -> None:
    """Resume runs that no live process holds. Exit 1 if one of them is damaged, or fails to resume with --all."""
    selects_all = options.selects_all(all, one_run=bool(runs) or force)
    if not (selects_all or runs):
        raise UsageError("Specify the runs: `agentbook resume RUN`, or `agentbook resume --all`.")
    if trusted:
        book.trust()
        if not json:
            say("The approvals of code, the pickles and the modules in this book are trusted.")
    if selects_all:
        report = book.core.service.call(operations.resume_all, book.core, options)
        if json:
            as_json(report)
        else:
            say_lines(report)
        raise typer.Exit(BAD_NEWS if report.failed else 0)
    damaged = None
    for run in runs or ():
        try:
            say(execute(book.get(run), operations.resume, dict(options), force=force).text)
        except JournalTruncated as damage:  # the other runs are still resumed
            damaged = bad_news(damage)
    if damaged is not None:
        raise damaged


def retry(
    run: Run,
    step: Annotated[str | None, typer.Argument(help="A step that has raised an error without an effect.")] = None,
) -> None:
    """Start a new attempt of a run's halted turn, or execute one failed step again."""
    say(execute(run, operations.retry, step).text)


def override(
    run: Run,
    change: Literal["added", "removed", "renamed", "compensated"],
    steps: Annotated[list[str], typer.Argument(help="The step; for renamed, its recorded name and then its new one.")],
) -> None:
    """Confirm that a step of a halted run was added, removed, renamed or compensated, and resume the run."""
    say(execute(run, operations.override, change, steps).text)


def fail(run: Run, reason: Why = None) -> None:
    """Fail a halted run, and compensate its saga."""
    say(execute(run, operations.fail, reason).text)


def stop(run: Run) -> None:
    """Stop the current answer, and keep the conversation."""
    say(execute(run, operations.stop).text)


def cancel(run: Run, reason: Why = None) -> None:
    """End a run now."""
    say(execute(run, operations.cancel, reason).text)
    for line in run.book.core.call(unsettled_keys, run.id):
        say(line)


def purge(
    book: Book,
    run: Annotated[str | None, typer.Argument(metavar="RUN", help="The run's id.", show_default=False)] = None,
    older_than: Annotated[str | None, typer.Option(help="The runs that ended longer ago than this: 30d, 12h.")] = None,
    notebooks: Annotated[
        bool, typer.Option("--notebooks", help="With --older-than, include the runs of notebooks, cells and batches.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="With --older-than, only list the runs.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete ended runs permanently, with their records, values and events.

    --older-than keeps the runs with an unresolved outcome. Resolve those, or purge each by its id.
    """
    if run is None and older_than is not None:
        _purge_old(book, older_than, notebooks=notebooks, dry_run=dry_run, yes=yes)
    elif run is None or older_than is not None or dry_run or notebooks:
        raise UsageError(
            "Specify either RUN or --older-than, such as --older-than 30d. --dry-run and --notebooks need --older-than."
        )
    elif yes or typer.confirm(f"Delete all data of run {run}?", abort=True):
        say(book.core.service.call(operations.purge, book.core, run).text)


def _purge_old(book: Book, older_than: str, *, notebooks: bool, dry_run: bool, yes: bool) -> None:
    reasons = book.core.call(old_runs, parse_duration(older_than), notebooks=notebooks)
    for why, explanation in _WHY_KEPT.items():
        kept = [run for run, reason in reasons.items() if reason == why]
        if kept:
            more = ", …" if kept[_NAMED:] else ""
            say(f"keeping {plural(len(kept), 'run')} ({', '.join(kept[:_NAMED])}{more}) {explanation}")
    old = [run for run, reason in reasons.items() if reason is None]
    if not old:
        say(f"no {'other ' if reasons else ''}run ended more than {older_than} ago")
    elif dry_run:
        say_lines("\n".join(old))
        say(f"{plural(len(old), 'run')} would be removed", "dim")
    elif yes or typer.confirm(f"Remove {plural(len(old), 'run')} permanently?", abort=True):
        left: dict[str, JournalError] = {}
        for run in track(old, "removing", console=console):
            with storage.unless_unreadable(run, left):
                book.purge(run)
        say(f"{plural(len(old) - len(left), 'run')} removed")
        if left:
            raise bad_news("\n".join(f"run {run} is not removed: {error}" for run, error in left.items()))


def resolve(run: Run, call: Call, *, options: TypedOutcome) -> None:
    """Record the outcome of a halted call. The run resumes once all such calls are resolved."""
    say(execute(run, operations.resolve, call, **options.keywords()).text)


def graph(
    run: Run,
    form: Annotated[Format, typer.Option("--format", help="The output format. graphviz is SVG.")] = "mermaid",
    direction: Annotated[Direction, typer.Option(help="TB is top to bottom, and LR left to right.")] = "TB",
    folded: Annotated[
        bool | None, typer.Option("--folded/--calls", help="One node for each name, or for each call.")
    ] = None,
) -> None:
    """Print the graph of a run's recorded calls. A graph of more than 40 nodes is folded by default."""
    say_lines(run.graph(folded=folded, direction=direction).to_format(form))


def export(
    run: Run, file: Annotated[Path, typer.Argument(help="NAME.html for a browser, or NAME.jsonl for agentbook.load.")]
) -> None:
    """Write a run and its sub-agents to one file."""
    say(f"Exported run {run.id} to {run.export(file)}.")
    newest = run.book.core.call(newest_try, run.id)
    if newest != run.id:
        say(f"Its cell has a newer try: {newest}")


def table(found: list[RunInfo], width: int | None, now: datetime, figures: Mapping[str, RunFigures] = {}) -> list[str]:
    """Return a header and a line for each run.

    The wait and the cause are truncated to `width`, or moved to their own lines; the identifying columns never are. If
    `width` is None, as for scripts, nothing is truncated and statuses are raw values. Only a run with `figures`
    shows its turns.
    """
    rows: list[tuple[str, ...]] = [("RUN", "AGENT", "STATUS", "TURNS", "AGE")]
    tails = [("WAITS", "CAUSE")]
    for info in found:
        read = figures.get(info.id)
        rows.append(_identity(info, read and read.turns, now, raw=width is None))
        warning = read.warning if read else info.warning
        tails.append((_line(info.waiting_for), joined(_line(info.cause), _line(warning))))
    widths = [max(cell_len(row[column]) for row in rows) for column in range(5)]
    waits = max(cell_len(tail[0]) for tail in tails)
    taken = sum(widths) + 2 * len(widths)
    lines: list[str] = []
    for row, (waiting, cause) in zip(rows, tails, strict=True):
        identity = "  ".join(set_cell_size(cell, size) for cell, size in zip(row, widths, strict=True)).rstrip()
        if width is None or width - taken >= waits + _MIN_CAUSE_WIDTH:
            tail = f"{set_cell_size(waiting, waits)}  {cause}".rstrip()
            if width is not None:
                tail = _truncate(tail, width - taken)
            line = set_cell_size(identity, taken) + tail
            lines.append(line.rstrip())
        else:
            lines.append(identity)
            if row is not rows[0]:
                lines += [f"    {_truncate(text, width - 4)}" for text in (waiting, cause) if text]
    return lines


def _identity(info: RunInfo, turns: int | None, now: datetime, *, raw: bool) -> tuple[str, ...]:
    age = short_duration(now - datetime.fromisoformat(info.created))
    status = info.status
    if info.status_text and not raw:
        status = info.status_text
    return info.id, visible(info.agent or info.type), status, "-" if turns is None else str(turns), age


def _line(text: str | None) -> str:
    first_line = (text or "").partition("\n")[0]
    return printable(" ".join(first_line.split()))


def _truncate(text: str, width: int) -> str:
    if cell_len(text) <= width:
        return text
    return set_cell_size(text, max(width - 1, 1)).rstrip() + "…"


def steer(
    run: Run,
    text: Annotated[str, typer.Argument(metavar="TEXT", help="The message.", show_default=False)],
    follow_up: Annotated[bool, typer.Option("--follow-up", help="Deliver it after the next final answer.")] = False,
    id: Id = None,  # noqa: A002 - the option's name
    wait: Annotated[float | None, typer.Option(help="Seconds to wait until the run has handled the message.")] = None,
    by: Annotated[str | None, typer.Option(help="The sender, if that is not you.")] = None,
) -> None:
    """Send a message that a running agent reads after its current tool calls."""
    send = run.follow_up if follow_up else run.steer
    sent = send(text, request_id=id, by=by)
    latest = sent if wait is None else sent.wait(wait)
    say(f"{sent.request_id}: {latest.status_text}")


def inputs(run: Run, json: AsJson = False) -> None:
    """List the inputs of a run, with their states."""
    found = run.inputs()
    if json:
        names = ("request_id", "mode", "state", "content", "by", "step", "iteration", "position")
        as_json([{name: getattr(item, name) for name in names} for item in found])
        return
    if not found:
        say(f"Run {run.id} has no inputs. Send one with `agentbook control steer {run.id} TEXT`.")
    for item in found:
        if item.state == "closed":  # a question that timed out has no content
            say(f"{item.request_id}  {item.status_text}")
            continue
        heading = f"{item.request_id}  {item.mode}  {item.status_text}"
        if item.by:
            heading += f"  by {item.by}"
        say(heading)
        say(f"    {item.content}", "dim")


def withdraw(
    run: Run,
    id: Annotated[str, typer.Argument(metavar="ID", help="The input's id.", show_default=False)],  # noqa: A002
) -> None:
    """Withdraw an unread input. Exit 1 if the run has already read it."""
    result = execute(run, operations.withdraw, id)
    if not result.ok:
        raise bad_news(result.text)
    say(result.text)


def show_journal(
    run: Run,
    start: Annotated[int, typer.Option("--from", help="The first sequence to print.")] = 1,
    json: AsJson = False,
) -> None:
    """Print the records of a run, one per line."""
    records = run.journal(start)
    if json:
        as_json([_as_json(record) for record in records])
        return
    for record in records:
        where = f"{record.iteration + 1}.{record.attempt}"
        say(f"{record.seq:>6}  turn {where:<5} claim {record.claim[:6]}  {record.kind:<13} {_record_fields(record)}")


def check(book: Book, run: RunId, key: SealKey = None, json: AsJson = False) -> None:
    """Audit a run's journal against the invariants of a correct history, and its seal. Exit 1 if it is damaged."""
    try:
        report = book.get(run).check(key=key or None)
    except (JournalUnavailable, FormatVersion):
        raise  # they say nothing about the journal's health
    except JournalError as damage:
        raise bad_news(damage) from damage
    if json:
        found: list[dict[str, object]] = []
        for violation in report.violations:
            records = [_as_json(record) for record in violation.records]
            found.append({"rule": violation.rule, "seq": violation.seq, "text": violation.text, "records": records})
        as_json({"clean": bool(report), "records": report.records, "violations": found, "seal": report.seal})
    else:
        say_lines(report)
        for violation in report.violations:
            for record in violation.records:
                say(f"    {record.encode().decode()}")
    if not report:
        raise typer.Exit(BAD_NEWS)


def _as_json(record: Record) -> dict[str, object]:
    return {"seq": record.seq, **record.model_dump(mode="json", exclude_unset=True, by_alias=True, exclude={"seq"})}


def _record_fields(record: Record) -> str:
    fields = record.model_dump(mode="json", exclude_unset=True, by_alias=True, exclude=_ENVELOPE)
    text = " ".join(f"{name}={value!r}" for name, value in fields.items())
    return text if len(text) <= 160 else text[:157] + "…"


def pending(book: Book, json: AsJson = False) -> None:
    """List open questions, approvals, halts and unknown outcomes, each with the command that settles it."""
    found = book.pending()
    if json:
        as_json(found)
        return
    if not found:
        say("nothing is waiting for you")
    for item in found:
        age = short_duration(book.core.connection.clock.now() - datetime.fromisoformat(item.since))
        say(f"{item.kind}  run {item.run}  {item.label}  {age} ago", "bold")
        say(f"    {item.text}".replace("\n  ", "\n      "))
        if item.kind in ("halt", "unknown") and item.arguments:
            for line in lines_of(item.arguments, exact=True):
                say(f"      {line}")
        if item.key:
            say(f"    to find its outcome, look up the key {item.key} at the service that it called")
        if item.until:
            say(f"    {still_waits(item.until)}")
        answers = [answer for asked in (item, *item.unknown) for answer in asked.answers]
        for line in [f"{answer.command}  # {answer}" for answer in answers] or [item.command]:
            say(f"    {for_this_book(book.core, line)}", "dim")


def effects(
    book: Book,
    key: Annotated[str | None, typer.Argument(metavar="[KEY]", help="Only this key.")] = None,
    state: Annotated[str | None, typer.Option(help="Only keys in this state, such as done or unknown.")] = None,
    limit: Annotated[int, typer.Option(help="The maximum number of keys.")] = 50,
    json: AsJson = False,
) -> None:
    """List the effect keys (once=), newest first, each with its state and run."""
    found = book.effects(key, state=state, limit=limit)
    if json:
        as_json(found)
    else:
        say_lines(found)


_EffectKey = Annotated[str, typer.Argument(metavar="KEY", help="As shown by `effects list`.")]


def resolve_key(book: Book, key: _EffectKey, *, options: TypedOutcome) -> None:
    """Record the outcome of an effect key that is unknown, or an effect that a restored book lacks."""
    say(book.core.service.call(operations.resolve_key, book.core, key, **options.keywords()).text)


def release(book: Book, key: _EffectKey) -> None:
    """Free an effect key, so that a new call can repeat its effect."""
    book.release(key)
    say(f"{key} is released: the next new call with this key runs")


def answer(
    run: Run,
    question: Annotated[str, typer.Argument(metavar="QUESTION", help="Its id, as shown by `pending` and `show`.")],
    value: Annotated[str, typer.Argument(metavar="VALUE", help="The answer, in the type that the question expects.")],
    by: Decider = None,
    early: Annotated[bool, typer.Option("--early", help="Keep the answer until the run asks this question.")] = False,
    id: Id = None,  # noqa: A002 - the option's name
) -> None:
    """Answer an open question. The first valid answer is final."""
    result = execute(run, operations.answer, question, TypedText(value), by=by, early=early, request_id=id)
    _answered(run, result.text)


def approve(run: Run, call: Call, *, options: TypedApproval) -> None:
    """Approve a call that is waiting for approval."""
    _answered(run, execute(run, operations.decide, call, True, **options.keywords()).text)


def deny(run: Run, call: Call, by: Decider = None, reason: Reason = None) -> None:
    """Deny a call permanently. The model is told so."""
    _answered(run, execute(run, operations.decide, call, False, by=by, reason=reason).text)


def keep(run: Run, call: Call, by: Decider = None) -> None:
    """Do not run a try's call: answer it with the result of the earlier call that it rewords."""
    _answered(run, execute(run, operations.keep, call, by=by).text)


def allow_effects(run: Run, call: Call, by: Decider = None) -> None:
    """Run a notebook's effects in this book too, although another book has had them."""
    _answered(run, execute(run, operations.allow_effects, call, by=by).text)


def _answered(run: Run, text: str) -> None:
    for line in (text, *next_steps(run)):
        say(line)


def dead_letters(
    book: Book, run: Annotated[str | None, typer.Option(help="Only letters of this run.")] = None, json: AsJson = False
) -> None:
    """List the messages that no engine could process, oldest first."""
    found = [letter for letter in book.dead_letters() if run in (None, letter.run)]
    if json:
        as_json(found)
        return
    if not found:
        say("no dead letters")
    for letter in found:
        say(f"{letter.seq}  {letter.at[:19].replace('T', ' ')}  run {letter.run}  {letter.subject}")
        say(f"    {letter.error}", "dim")


def requeue(
    book: Book,
    seq: Annotated[int | None, typer.Argument(metavar="SEQ", help="The letter's number.", show_default=False)] = None,
    everything: Annotated[bool, typer.Option("--all", help="Requeue every dead letter.")] = False,
) -> None:
    """Requeue a dead letter, for example after an upgrade."""
    if (seq is None) != everything:
        raise UsageError("Specify the letters: `agentbook server requeue SEQ`, or `agentbook server requeue --all`.")
    numbers = [seq] if seq is not None else [letter.seq for letter in book.dead_letters()]
    for number in numbers:
        say(f"{number}: requeued for run {book.replay_dead_letter(number)}")
