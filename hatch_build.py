"""Derives the project's addresses, and the README that PyPI shows, from one setting (CONTRIBUTING.md, Release).

The release workflow sets ``AGENTBOOK_REPOSITORY`` to the repository's ``OWNER/NAME`` on GitHub. Without it, the
package has no URLs, and its README is the one in the clone.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

CODE_BLOCK = re.compile(r"(^```.*?^```$)", re.MULTILINE | re.DOTALL)
CLONE_ONLY = re.compile(r"<!-- clone -->.*?<!-- /clone -->", re.DOTALL)
CLONE_INSTALL = re.compile(r"""pip install ['"]\.(\[[\w,]+\])['"]""")
RELATIVE_TARGET = re.compile(r"""(\]\(|\b(?:src|href)=")(?!#|\w+:)([^)"\s]+)""")


@dataclass(frozen=True)
class Addresses:
    """The addresses of one release."""

    owner: str
    name: str
    tag: str

    @property
    def repository(self) -> str:
        return f"https://github.com/{self.owner}/{self.name}"

    @property
    def site(self) -> str:
        host = f"{self.owner.lower()}.github.io"
        return f"https://{host}/" if self.name.lower() == host else f"https://{host}/{self.name}/"

    @property
    def binder(self) -> str:
        return f"https://mybinder.org/v2/gh/{self.owner}/{self.name}/{self.tag}"

    def of(self, target: str) -> str:
        """Return the address of a relative link: a page of the site, a picture, or a file at the tag."""
        name, mark, anchor = target.partition("#")
        path = PurePosixPath(name)
        if path.suffix in (".gif", ".jpg", ".png", ".svg"):
            return f"https://raw.githubusercontent.com/{self.owner}/{self.name}/{self.tag}/{path}"
        if path.parts[0] in ("docs", "notebooks") and path.suffix in (".md", ".ipynb"):
            return f"{self.site}{path.with_suffix('.html')}{mark}{anchor}"
        return f"{self.repository}/blob/{self.tag}/{path}{mark}{anchor}"


def addresses(version: str) -> Addresses | None:
    """Return the addresses of a version, or None if the repository is not known."""
    setting = os.environ.get("AGENTBOOK_REPOSITORY")
    if not setting:
        return None
    if not re.fullmatch(r"[\w-]+/[\w.-]+", setting):
        raise ValueError(f"Invalid AGENTBOOK_REPOSITORY {setting!r}: expected OWNER/NAME, as on GitHub.")
    owner, name = setting.split("/")
    return Addresses(owner, name, f"v{version}")


def published_readme(readme: str, release: Addresses) -> str:
    """Return the README for a reader who has no clone, on a page that resolves no relative links."""
    readme = CLONE_ONLY.sub("", readme)
    readme = CLONE_INSTALL.sub(r'pip install "agentbook\1"', readme)
    parts: list[str] = []
    for part in CODE_BLOCK.split(readme):
        if part.startswith("```"):
            parts.append(part.replace("```ipython", "```python"))  # PyPI highlights no IPython
        else:
            parts.append(RELATIVE_TARGET.sub(lambda link: link[1] + release.of(link[2]), part))
    return "".join(parts)


class MetadataHook(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        readme = Path(self.root, "README.md").read_text("utf-8")
        release = addresses(metadata["version"])
        if release is not None:
            readme = published_readme(readme, release)
            metadata["urls"] = {
                "Documentation": release.site,
                "Source": release.repository,
                "Issues": f"{release.repository}/issues",
                "Changelog": release.of("CHANGELOG.md"),
            }
        metadata["readme"] = {"content-type": "text/markdown", "text": readme}
