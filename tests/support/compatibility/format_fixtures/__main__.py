"""Write the fixture of the current format: `python -m tests.support.compatibility.format_fixtures`.

Run it once, when the format is final. A committed fixture is never rewritten, so this fails if the
directory exists.
"""

from pathlib import Path

from tests.support.compatibility.format_fixtures import story, writing

from raftq.protocol.versions import SNAPSHOT_FORMAT_VERSION

FIXTURES = Path(__file__).parents[3] / "fixtures"

if __name__ == "__main__":
    directory = FIXTURES / f"format_{SNAPSHOT_FORMAT_VERSION}"
    writing.run(directory, story.before_the_snapshot, story.after_the_snapshot)
    print(directory)
