"""The matplotlib backend of a kernel, in which ``plt.show()`` shows the open figures to the user."""

# pyright: basic, reportPrivateUsage=true

from matplotlib.backends.backend_agg import FigureCanvasAgg

from agentbook.agents.python_tool.displays import show_open_figures

FigureCanvas = FigureCanvasAgg


def show(*_: object, **__: object) -> None:
    show_open_figures()
