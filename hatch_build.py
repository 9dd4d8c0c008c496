"""Use the README as the package's description, with its relative links turned into file names."""

import re
from pathlib import Path

from hatchling.metadata.plugin.interface import MetadataHookInterface


class Description(MetadataHookInterface):
    def update(self, metadata):
        text = Path(self.root, "README.md").read_text("utf-8")
        text = re.sub(r"!\[[^]]*\]\([^):]*\)\n*", "", text)
        text = re.sub(r"\[([^]]*)\]\(([^):]*)\)", r"\1 (`\2`)", text)
        text += "\nThe files that are named here are in the source package.\n"
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
