"""Shows what a model did in a request: as a phrase for its row, in full, and as the sources of its answer.

All of it is untrusted. A link leads only to an http(s) address whose host stands beside it, and nothing is loaded.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from html import escape
from typing import NamedTuple

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.history.model_activity import Activity
from agentbook.history.reply_formats import CODE, FETCH, MCP, SEARCH, ProviderCall, Reasoning, Source
from agentbook.views import markdown, values, words
from agentbook.views.highlighting import highlighted
from agentbook.views.untrusted_text import is_whole, prose, sentence, visible

IN_ROW = 10_000
"""The number of characters that a row shows of a model's activity. Its panel shows more."""

_SHORTEST = 200
_PHRASES = 3
_LISTED = 10
_CITED = 100
_WITHHELD = "The provider did not reveal this reasoning."
_VERBS = {SEARCH: "searched the web", "file_search": "searched files", "x_search": "searched X"}

# Browsers disagree with other parsers about user names, backslashes and escapes in a host, so those get no link.
_ADDRESS = re.compile(r"(https?://)([\w.-]{1,253})((?::\d{1,5})?(?:[/?#]\S{0,2000})?)", re.IGNORECASE)
_HEADING = re.compile(r"^\*\*([^*\n]{1,200})\*\*$", re.MULTILINE)  # as in a provider's summary of reasoning
# These brackets mean nothing in Markdown, and as punctuation they leave the emphasis before them intact.
_MARK_OR_TAG = re.compile(r"<a .*?</a>|<[^>]*>|⁅([1-9]\d{0,3})⁆", re.DOTALL)


class _Step(NamedTuple):
    """What is shown of a provider's call."""

    title: str
    code: str = ""
    language: str | None = None
    output: str = ""
    sources: Sequence[Source] = ()


def summary(activity: Activity) -> str:
    """Describe an activity on one line: ``thought for 3 s · searched the web for “rain” · 3 sources``."""
    by_name: dict[str, list[ProviderCall]] = {}
    for call in activity.provider_calls:
        by_name.setdefault(call.name, []).append(call)
    phrases = [_repeated(calls) for calls in by_name.values()]
    if len(phrases) > _PHRASES:
        phrases[_PHRASES:] = ["…"]
    if activity.reasoning is not None:
        phrases.insert(0, thought(activity.reasoning_ms))
    if activity.sources:
        phrases.append(words.plural(len(activity.sources), "source"))
    return words.joined(*phrases)


def thought(ms: float | None) -> str:
    if ms is None or ms < 1000:
        return "thought"
    if ms < 59_500:
        return f"thought for {ms / 1000:.0f} s"
    return f"thought for {words.duration(ms)}"


def _repeated(calls: Sequence[ProviderCall]) -> str:
    first = phrase(calls[0])
    if len(calls) == 1:
        return first
    if all(phrase(call) == first for call in calls):
        return f"{first} {len(calls):,} times"
    return f"{first} and {len(calls) - 1:,} more"


def phrase(call: ProviderCall, limit: int = 60) -> str:
    """Describe the call of a provider's tool: ``searched the web for “rain”``. `limit` shortens the quoted text."""
    queries = _strings(call.input, "query") or _strings(call.input, "queries")
    addresses = _strings(call.input, "url", "urls")
    if call.name in _VERBS and queries:
        quoted = "”, “".join(queries)
        return f"{_VERBS[call.name]} for “{sentence(quoted, limit)}”"
    if call.name in (SEARCH, FETCH) and addresses:
        hosts = dict.fromkeys(_link(address).host or address for address in addresses)
        return f"opened {visible(', '.join(hosts), limit)}"
    if call.name == CODE:
        return "ran code"
    tools = _strings(call.input, "tool_name")
    if call.name.startswith(f"{MCP}:") and tools:
        return f"called {visible(tools[0], limit)} on {visible(call.name.partition(':')[2], limit)}"
    return _VERBS.get(call.name) or f"used {visible(call.name, limit)}"


def _strings(value: JsonValue, *names: str) -> list[str]:
    """Return the texts in these fields of a value, also in nested lists."""
    if isinstance(value, list):
        return [text for item in value for text in _strings(item, *names)]
    if not isinstance(value, dict):
        return []
    found: list[str] = []
    for name in names:
        field = value.get(name)
        items = field if isinstance(field, list) else [field]
        for item in items:
            found += [item] if item and isinstance(item, str) else _strings(item, *names)
    return found


def _described(call: ProviderCall, limit: int) -> _Step:
    title = phrase(call, 300)
    sources = call.sources
    if sources:
        return _Step(title, sources=sources)
    for name, language in (("code", "python"), ("command", "bash")):
        code = _strings(call.input, name)
        if call.name == CODE and code and not _strings(call.input, "path"):  # with a path, it edits a file
            printed = _strings(call.output, "stdout", "stderr", "output", "outputs", "logs", "error_code")
            output = "\n".join(text.rstrip("\n") for text in printed)
            return _Step(title, _shortened(code[0], limit // 2), language, _shortened(output, limit // 2))
    is_quoted = call.name in (*_VERBS, FETCH)
    arguments = "" if is_quoted else _written(call.input, limit // 2)
    return _Step(title, arguments, None, _written(call.output, limit // 2))


def _written(value: JsonValue, limit: int) -> str:
    if isinstance(value, dict):
        value = {name: field for name, field in value.items() if field is not None and field != "completed"}
    return values.written(codec.encode(value), limit) if value else ""


def _shortened(text: str, limit: int) -> str:
    """Keep the start and the end of a long text, since reasoning and output end with their conclusion."""
    if len(text) > limit and not is_whole():
        half = limit // 2
        text = f"{text[:half]}\n… {len(text) - 2 * half:,} characters omitted …\n{text[-half:]}"
    return prose(text, len(text))


def _steps(activity: Activity, limit: int) -> Iterator[Reasoning | _Step]:
    """Yield the steps, which share `limit` characters."""
    steps = activity.steps if is_whole() else activity.steps[: limit // _SHORTEST]
    long = sum(isinstance(step, Reasoning) or step.name != SEARCH for step in steps)
    share = limit // max(long, 1)
    for step in steps:
        yield Reasoning(_shortened(step.text, share)) if isinstance(step, Reasoning) else _described(step, share)
    if len(steps) < len(activity.steps):
        yield _Step(f"… and {words.plural(len(activity.steps) - len(steps), 'more step')}: see call.provider_calls")


def render(activity: Activity, limit: int = IN_ROW) -> str:
    """Render the reasoning and the provider's calls, in order."""
    shown = ""
    for step in _steps(activity, limit):
        if isinstance(step, _Step):
            shown += _html_step(step)
        elif step.text:
            text = _HEADING.sub(r"<b>\1</b>", escape(step.text))
            shown += f'<div class="ab-thought" tabindex="0">{text}</div>'
        else:
            shown += values.note(_WITHHELD)
    return shown


def _html_step(step: _Step) -> str:
    shown = values.note(step.title)
    if step.code:
        shown += highlighted(step.code, step.language)
    if step.output:
        shown += f'<pre class="ab-output" tabindex="0">{escape(step.output)}</pre>'
    rows = [_html_source(source) for source in step.sources[:_LISTED]]
    return shown + _html_list(rows, len(step.sources))


def lines(activity: Activity, limit: int = 1_000) -> Iterator[str]:
    """Render the reasoning and the provider's calls as text."""
    for step in _steps(activity, limit):
        if isinstance(step, Reasoning):
            yield from (f"┊ {line}" for line in (step.text or _WITHHELD).split("\n"))
            continue
        yield step.title
        yield from (f"│ {line}" for line in step.code.splitlines())
        yield from (f"→ {line}" for line in step.output.splitlines())
        yield from (f"→ {_source_line(source)}" for source in step.sources[:_LISTED])


class _Link(NamedTuple):
    """An address that is safe to link to, and its host in ASCII. Both are empty for any other address."""

    url: str = ""
    host: str = ""


def _link(address: str) -> _Link:
    found = _ADDRESS.fullmatch(address)
    if found is None or not address.isprintable():
        return _Link()
    try:
        host = found[2].encode("idna").decode().lower()  # a letter of another script could pose as a Latin one
    except UnicodeError:
        return _Link()
    return _Link(found[1] + host + found[3], host)


def _anchor(link: _Link, html: str) -> str:
    url = escape(link.url)
    return f'<a href="{url}" title="{url}" target="_blank" rel="noopener noreferrer">{html}</a>'


def _html_source(source: Source) -> str:
    link = _link(source.url)
    title = escape(sentence(source.title or source.url, 120))
    if not link.url:
        return f"<bdi>{title}</bdi>"
    return f"{_anchor(link, f'<bdi>{title}</bdi>')} · <bdi>{escape(link.host)}</bdi>"


def _source_line(source: Source) -> str:
    title = sentence(source.title, 120) if source.title else ""
    address = _link(source.url).url
    if source.url and not address:
        address = sentence(source.url, 120)
    return words.joined(title, address)


def _html_list(rows: Sequence[str], total: int) -> str:
    items = "".join(f"<div>{row}</div>" for row in rows)
    if total > len(rows):
        items += f"<div>{_more(total - len(rows))}</div>"
    return f'<div class="ab-sources">{items}</div>' if items else ""


def _more(count: int) -> str:
    return f"… and {count:,} more: see call.sources"


class Sourced(NamedTuple):
    """A reply's text with citation marks, and its sources. If it cites none, these are all the sources found."""

    text: str
    sources: tuple[Source, ...]

    @property
    def _listed(self) -> Iterator[tuple[str, Source]]:
        """The sources with their labels. A number would claim a citation, so a page that was only found has none."""
        most = _CITED if self.sources[0].cited else _LISTED // 2
        for number, source in enumerate(self.sources[:most], 1):
            yield f"[{number}]" if source.cited else "found:", source

    def html(self) -> str:
        rows = [f"{label} {_html_source(source)}" for label, source in self._listed]
        text = _MARK_OR_TAG.sub(self._html_mark, markdown.render(self.text))
        return f'<div class="ab-md">{text}</div>{_html_list(rows, len(self.sources))}'

    def _html_mark(self, found: re.Match[str]) -> str:
        if found[1] is None:
            return found[0]
        number = int(found[1])
        link = _link(self.sources[number - 1].url) if number <= min(len(self.sources), _CITED) else _Link()
        return _anchor(link, f"[{number}]") if link.url else f"[{number}]"

    def plain(self) -> str:
        rows = [f"{label} {_source_line(source)}" for label, source in self._listed]
        if len(self.sources) > len(rows):
            rows.append(_more(len(self.sources) - len(rows)))
        return "\n".join([re.sub(r"⁅(\d+)⁆", r"[\1]", self.text), "", *rows])


def files(activity: Activity) -> list[JsonValue]:
    """Return the files that a model has made as a value for `views.values`, which trusts only their bytes."""
    return [{"kind": "binary", "media_type": file.media_type, "data": file.base64} for file in activity.files]


def sourced(activity: Activity) -> Sourced | None:
    """Return the text of a reply with its sources; None if it has none."""
    text = activity.text
    if not activity.sources or not text:
        return None
    marked = ""
    copied = 0
    for start, end, numbers in activity.citations:
        before = text[copied:start]
        claim = before.rstrip(" \n|")  # the mark stays in its paragraph, or in its cell of a table
        gap = "\n" if claim.endswith("```") else " " * bool(claim)
        marked += claim + gap + "".join(f"⁅{number}⁆" for number in numbers)
        rest = before[len(claim) :]
        marked += rest.lstrip(" ") if end > start else rest
        copied = max(copied, end)
    cited = tuple(source for source in activity.sources if source.cited)
    return Sourced(prose(marked + text[copied:]), cited or activity.sources)
