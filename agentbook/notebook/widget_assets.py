# pyright: basic
"""The script and style of a kind of widget, in one model that all such widgets share.

anywidget takes them either as URLs, which need a server, or as text in each widget's state, which a saved notebook
repeats. So a widget's own script is only `widgets/loader.js` (internals/notebook.md, Script and style).
"""

from __future__ import annotations

import gzip
import json
from base64 import b64encode

import ipywidgets
import traitlets


class WidgetAssets(ipywidgets.Widget):
    """A model without a view. It belongs to no output, so it outlives the cell that has created it."""

    packed = traitlets.Unicode().tag(sync=True)

    def __init__(self, script: str, style: str) -> None:
        sources = json.dumps({"script": script, "style": style})
        compressed = gzip.compress(sources.encode(), compresslevel=6, mtime=0)
        super().__init__(packed=b64encode(compressed).decode())
        self.script = script
        self.style = style
        self.is_lost = False  # a front end has not found this model


_shared: dict[tuple[str, str], WidgetAssets] = {}


def shared_assets(script: str, style: str) -> WidgetAssets:
    """Return the model with these sources. Open a new one if the last one is closed or lost."""
    assets = _shared.get((script, style))
    if assets is None or assets.comm is None or assets.is_lost:
        assets = WidgetAssets(script, style)
        _shared[script, style] = assets
    return assets
