"""Sphinx configuration for `make docs`.

The source directory is the repository's root. The notebooks and the test reports are therefore pages of the site,
and the same relative links work in a checkout and on the site.
"""

import runpy
import sys
from pathlib import Path

import agentbook

sys.path.insert(0, str(Path(__file__).parent / "_ext"))

project = html_title = "agentbook"
release = agentbook.__version__

root_doc = "docs/index"
include_patterns = ["docs/**", "notebooks/**.ipynb", "tests/**README.md", "README.md", "C*.md", "SECURITY.md"]
exclude_patterns = [".*", "**/.*", "**/node_modules", "build", "venv", "docs/teaching"]

extensions = [
    "myst_nb",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "fence_page",
    "generated",
    "outputs",
    "pages",
]

smartquotes = False  # it would turn --all into a dash
myst_heading_anchors = 4
myst_enable_extensions = ["html_image"]  # the README sets the width of its pictures
nb_execution_mode = "off"  # the notebooks are committed with their outputs
nb_merge_streams = True
suppress_warnings = [
    "misc.highlighting_failure",  # the body of a %%turn cell is prose
    "mystnb.unknown_mime_type",  # JupyterLab draws a Mermaid output, and the site shows its picture
]

default_role = "py:obj"
add_module_names = False
autodoc_member_order = "alphabetical"
autodoc_preserve_defaults = True
napoleon_use_ivar = True
python_maximum_signature_line_length = 80
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "pydata_sphinx_theme"
html_static_path = ["_static"]
html_extra_path = ["_root"]
html_css_files = ["site.css"]
html_show_copyright = False
html_domain_indices = html_use_index = False
html_sourcelink_suffix = ""
html_context = {"default_mode": "auto"}
html_sidebars = {"docs/index": [], "README": []}
html_theme_options = {
    "header_links_before_dropdown": 6,
    "navbar_align": "left",
    "show_toc_level": 2,
    "pygments_light_style": "github-light-colorblind",
    "pygments_dark_style": "github-dark-colorblind",
    "footer_start": [],
}

addresses = runpy.run_path(str(Path(__file__).parents[1] / "hatch_build.py"))["addresses"](release)
if addresses is not None:
    html_baseurl = addresses.site
    html_theme_options["icon_links"] = [
        {"name": "Source on GitHub", "url": addresses.repository, "icon": "fa-brands fa-github"},
        {"name": "Run the tutorial on Binder", "url": addresses.binder, "icon": "fa-solid fa-rocket"},
    ]
