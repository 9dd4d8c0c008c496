"""Save the manual's screenshots in a directory. `--all` adds one of every view of the dashboard."""

import os
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from tests.dashboard.browser import announce, chromium, populate_cluster
from tests.dashboard.incidents import populate_incidents
from tests.dashboard.order_app import run_order
from tests.support.real_nodes.parked_tasks import park_tasks
from tests.support.recipes.deployment import WAIT_SECONDS, Deployment

from raftq.client import Client
from raftq.local_cluster import LocalCluster


def shoot(page, cluster, name, view, width=1_280, scheme="light"):
    page.set_viewport_size({"width": width, "height": 400})
    page.emulate_media(color_scheme=scheme)
    page.goto(f"http://{cluster.nodes[0].http}/#/{view}")
    page.wait_for_timeout(1_500)
    page.screenshot(path=f"{sys.argv[1]}/dashboard-{name}.png", full_page=True)


def shoot_limits(page, cluster):
    """Save the part of a queue's view that is above its charts."""
    with ThreadPoolExecutor(1) as pool:  # Playwright runs an event loop in this thread.
        pool.submit(park_tasks, cluster.addresses).result()
    page.goto(f"http://{cluster.nodes[0].http}/#/queue?queue=crm")
    page.wait_for_timeout(5_000)
    charts = page.get_by_role("heading", name="Charts").bounding_box()
    clip = {"x": 0, "y": 0, "width": page.viewport_size["width"], "height": charts["y"] - 8}
    page.screenshot(path=f"{sys.argv[1]}/dashboard-limits.png", full_page=True, clip=clip)


def shoot_agent_recipe(browser, cluster, directory):
    with (
        redirect_stdout(None),  # A deployment prints all of its logs when it ends.
        Deployment("agent", cluster, directory) as agent,
        browser.new_page(viewport={"width": 720, "height": 200}) as page,
    ):
        agent.start_workers()
        agent.start_web_server()
        page.set_default_timeout(1_000 * WAIT_SECONDS)
        page.goto(agent.url)
        page.get_by_label("Message").fill("Please refund $20")
        page.get_by_role("button", name="Send").click()
        page.get_by_role("button", name="Approve").click()
        page.get_by_text("Refunded $20.").wait_for()
        page.get_by_label("Message").fill("Now refund $500")
        page.get_by_role("button", name="Send").click()
        page.get_by_text("Refund $500?").wait_for()
        page.mouse.move(0, 0)
        page.screenshot(path=f"{sys.argv[1]}/recipe-agent.png", full_page=True)


@contextmanager
def shop_at_work(cluster, client):
    os.environ["RAFTQ_ADDRESSES"] = cluster.addresses
    from tests.dashboard import shop

    command = [sys.executable, "-m", "raftq.cli.main", "worker", "tests.dashboard.shop:app"]
    options = ["--concurrency", "32"]
    stop = threading.Event()
    with (
        subprocess.Popen([*command, *options], stderr=subprocess.DEVNULL) as worker,
        ThreadPoolExecutor(1) as pool,
    ):
        try:
            run_order(client, 4710)  # This waits for the worker to start.
            load = pool.submit(shop.take_orders, stop)
            yield
        finally:
            stop.set()
            worker.terminate()
        load.result()


with (
    tempfile.TemporaryDirectory() as directory,
    LocalCluster(Path(directory)) as cluster,
    Client(cluster.addresses) as client,
    chromium() as browser,
):
    page = browser.new_page()
    with shop_at_work(cluster, client):
        time.sleep(90)
        shoot(page, cluster, "overview", "overview")
        order = f"task?id={run_order(client, approval_seconds=2)}"
        shoot(page, cluster, "timeline", order)
    shoot_limits(page, cluster)
    shoot_agent_recipe(browser, cluster, Path(directory))
    if "--all" in sys.argv:
        views = [*populate_cluster(client).views, *populate_incidents(client).views]
        for number, view in enumerate([order, *views]):
            announce(client)
            for width in (390, 1_440):
                for scheme in ("light", "dark"):
                    shoot(page, cluster, f"{width}-{scheme}-{number:02}", view, width, scheme)
