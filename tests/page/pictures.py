"""Save the manual's dashboard screenshots in a directory. `--all` adds one of every view."""

import math
import sys
import tempfile
import time
from pathlib import Path

from tests.page.browser import announce, chromium, populate_cluster
from tests.page.incidents import populate_incidents
from tests.support.real_nodes.history import payload

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import AckItem

with (
    tempfile.TemporaryDirectory() as directory,
    LocalCluster(Path(directory)) as cluster,
    Client(cluster.addresses) as client,
    chromium() as browser,
):
    views = populate_cluster(client).views
    incidents = populate_incidents(client, schedule_runs=16)
    for step in range(160):
        count = int(60 + 40 * math.sin(step / 8))
        client.enqueue_many("thumbnails", [payload("thumbnail", step)] * count)
        client.ack_many(
            [AckItem(x.token) for x in client.lease("thumbnails", worker="w", count=70)]
        )
        time.sleep(0.25)
    shots = [
        ("overview", "overview", 1_440, "light"),
        ("task", incidents.views[-2], 1_440, "light"),
        ("dead", "dead", 390, "dark"),
    ]
    if "--all" in sys.argv:
        shots += [
            (f"{width}-{scheme}-{n:02}", view, width, scheme)
            for n, view in enumerate([*views, *incidents.views])
            for width in (390, 1_440)
            for scheme in ("light", "dark")
        ]
    page = browser.new_page()
    for name, view, width, scheme in shots:
        announce(client)
        page.set_viewport_size({"width": width, "height": 600})
        page.emulate_media(color_scheme=scheme)
        page.goto(f"http://{cluster.nodes[0].http}/#/{view}")
        page.wait_for_timeout(1_000)
        page.screenshot(path=f"{sys.argv[1]}/dashboard-{name}.png", full_page=True)
