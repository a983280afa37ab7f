"""The colors of every view, in a light and a dark theme.

The theme has one source: the text color that a view inherits. Light text means a dark page. So the choice needs no
script and no knowledge of the front end, reaches into a shadow root, and follows a change of theme. A view paints its
own background, so its contrast does not depend on the page.

CSS evaluates `currentColor` in the element that uses a variable. Text must therefore be dark in the light theme and
light in the dark one, or its element changes to the other theme. A filled button has white text, and so uses only
colors that are the same in both.
"""

from __future__ import annotations

import re

_COLORS = {  # name: (light, dark)
    "bg": ("#ffffff", "#181818"),
    "fg": ("#1b1f24", "#e8eaed"),
    "dim": ("#555a61", "#b0b3b8"),
    "line": ("#dcdfe3", "#3d3f43"),
    "soft": ("#f4f4f5", "#272728"),
    "ok": ("#0b6e4f", "#5fd3a4"),
    "replayed": ("#1a56b8", "#8db4ff"),
    "again": ("#8a5200", "#f2b25c"),
    "bad": ("#b3261e", "#ff9990"),
    "compensated": ("#96237a", "#f0a3dc"),
    "keyword": ("#7331b0", "#d2a8ff"),
    "quiet": ("#626972", "#9aa1aa"),
    "steer-bg": ("#f3ecff", "#2e2447"),
    "ok-bg": ("#e3f4ec", "#173328"),
    "replayed-bg": ("#e7eefb", "#1b2a45"),
    "again-bg": ("#fff1dc", "#3a2a12"),
    "bad-bg": ("#fdeceb", "#3d1c1a"),
    "primary": ("#2563cf", "#2563cf"),
    "danger": ("#c9342b", "#c9342b"),
    "inversion": ("#000000", "#ffffff"),  # a mask, see view_graph.css
}

# 1 if the text is lighter than a middle gray, and otherwise 0. The weights are those of perceived brightness.
_IS_DARK = "clamp(0,(3*r + 6*g + b - 1280.5)*1000,1)"


def color_rules(selector: str, used_in: str | None = None) -> str:
    """Return the CSS rules that define a variable ``--ab-NAME`` for each color.

    A browser without relative colors gets the light theme.

    Args:
        selector: the elements that get the variables.
        used_in: CSS rules; colors that they do not use are omitted.
    """
    names = [name for name in _COLORS if used_in is None or f"var(--ab-{name})" in used_in]
    light = ";".join(f"--ab-{name}:{_COLORS[name][0]}" for name in names)
    themed = ";".join(f"--ab-{name}:{_themed(*_COLORS[name])}" for name in names)
    return f"{selector}{{{light}}}" + _if_supported(selector, themed)


def following_theme(svg: str) -> str:
    """Add rules to a drawing by Graphviz that invert its colors if it is part of a dark page.

    VS Code inserts an SVG output into its page. JupyterLab makes it an image, which inherits nothing and stays light.
    """
    svg = svg.replace('<polygon fill="white"', '<polygon fill="#ffffff"')
    rules: list[str] = []
    for paint, color in sorted(set(re.findall(r'(fill|stroke)="(#[0-9a-f]{6})"', svg))):
        rules.append(f'[{paint}="{color}"]{{{paint}:{_themed(color, _inverted(color))}}}')
    style = _if_supported(".ab-svg", "".join(rules))
    start, _, content = svg.partition(">")
    return f'{start} class="ab-svg"><style>{style}</style>{content}'


def _if_supported(selector: str, body: str) -> str:
    return f"@supports (color:rgb(from currentColor r g b)){{{selector}{{--ab-dark:{_IS_DARK};{body}}}}}"


def _inverted(color: str) -> str:
    """Invert the brightness and keep the hue, as the filter in view_graph.css does."""
    red, green, blue = bytes.fromhex(color[1:])
    shift = 255 - 2 * (0.213 * red + 0.715 * green + 0.072 * blue)
    channels = [round(24 + 0.812 * (channel + shift)) for channel in (red, green, blue)]
    return "#" + bytes(min(max(channel, 0), 255) for channel in channels).hex()


def _themed(light: str, dark: str) -> str:
    if light == dark:
        return light
    channels = zip(bytes.fromhex(light[1:]), bytes.fromhex(dark[1:]), strict=True)
    values = " ".join(f"calc({start} + {end - start}*var(--ab-dark))" for start, end in channels)
    return f"rgb(from currentColor {values.replace('+ -', '- ')}/1)"
