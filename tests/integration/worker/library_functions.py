"""Ordinary functions that use popular libraries. As a script, this prints their measurements.

It does not import raftq. Each function imports its library, so that the quick tests can list them.
"""

import asyncio
import concurrent.futures
import contextlib
import decimal
import functools
import gc
import http.server
import importlib
import io
import json
import locale
import logging
import math
import multiprocessing
import os
import resource
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import tracemalloc
import warnings
import zlib
from pathlib import Path
from xml.dom import minidom

MIB = 1 << 20


class Files(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Length", str(MIB // 2))
        self.end_headers()
        self.wfile.write(bytes(MIB // 2))


@functools.cache
def http_client(library):
    module = importlib.import_module(library)
    return module.Client(base_url=Path("url").read_text(), trust_env=False, timeout=60)


def httpx_download():
    """A response is a reference cycle, so only the garbage collector frees it."""
    return len(http_client("httpx").get("/").content)


def httpx2_download():
    return len(http_client("httpx2").get("/").content)


def requests_download():
    import requests

    with requests.Session() as session:
        session.trust_env = False
        return len(session.get(Path("url").read_text(), timeout=60).content)


def xml_document():
    """A document is a reference cycle, so only the garbage collector frees it."""
    document = minidom.parseString("<orders>" + "<order/>" * 50 + "</orders>")
    return document.documentElement.appendChild(document.createTextNode("x" * MIB)).length


def numpy_failure():
    import numpy

    samples = numpy.ones(MIB)
    return samples.reshape(3, 3)


def numpy_algebra():
    import numpy

    return numpy.linalg.norm(numpy.random.default_rng(1).random((500, 500))).round(6)


def pillow_thumbnail():
    from PIL import Image

    image, file = Image.radial_gradient("L"), io.BytesIO()
    image.thumbnail((32, 32))
    image.save(file, "PNG")
    return zlib.crc32(file.getvalue())


def matplotlib_chart():
    from matplotlib.figure import Figure

    figure, file = Figure(figsize=(1, 1)), io.BytesIO()
    figure.add_subplot(xticks=[], yticks=[]).plot([1, 4, 9])
    figure.savefig(file, format="raw")
    return zlib.crc32(file.getvalue())


def sqlalchemy_session():
    from sqlalchemy import NullPool, create_engine, func, select
    from sqlalchemy.orm import Session

    with Session(create_engine("sqlite://", poolclass=NullPool)) as session:
        return session.scalar(select(func.upper("tea")))


def sqlite_file():
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.closing(sqlite3.connect(Path(directory, "shop"))) as database,
    ):
        database.execute("create table orders as select 17 as amount")
        return database.execute("select * from orders").fetchall(), os.listdir(directory)


def pydantic_model():
    import pydantic

    class Order(pydantic.BaseModel):
        amount: decimal.Decimal

    return Order(amount="1.10").model_dump_json()


def logging_handler():
    logger, handler = logging.getLogger("shop"), logging.StreamHandler(io.StringIO())
    handler.setFormatter(logging.Formatter("%(levelname)s %(funcName)s %(message)s"))
    logger.addHandler(handler)
    logger.warning("%d left", 3)
    logger.removeHandler(handler)
    return handler.stream.getvalue()


def recorded_warning():
    with warnings.catch_warnings(record=True, action="always") as caught:
        warnings.warn("old", DeprecationWarning, stacklevel=1)
    return [str(warning.message) for warning in caught]


def decimal_context():
    with decimal.localcontext(prec=3):
        short = decimal.Decimal(1) / 3
    return short, decimal.Decimal(1) / 3


def subprocess_signals():
    scripts = ["yes | head -1", "kill -TERM $$", "kill -INT $$", "kill -HUP $$", "umask; exit 3"]
    return [subprocess.run(["sh", "-c", script], capture_output=True) for script in scripts]


def multiprocessing_pool():
    with multiprocessing.Pool(1) as pool:
        return pool.map(math.factorial, range(5))


def futures_pools():
    with concurrent.futures.ProcessPoolExecutor(1) as processes:
        first = processes.submit(decimal_context).result()
    with concurrent.futures.ThreadPoolExecutor(1) as threads:
        return first, threads.submit(decimal_context).result()


def asyncio_run():
    async def echo():
        process = await asyncio.create_subprocess_exec("echo", "tea", stdout=subprocess.PIPE)
        return await process.communicate(), process.returncode

    return asyncio.run(echo())


def anyio_run():
    import anyio

    async def wait():
        with anyio.move_on_after(0.001) as scope:
            await anyio.sleep_forever()
        return scope.cancelled_caught, await anyio.to_thread.run_sync(math.factorial, 5)

    return anyio.run(wait)


def process_settings():
    return {
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "threads": (sys.getswitchinterval(), sys.getrecursionlimit(), threading.stack_size()),
        "open files": resource.getrlimit(resource.RLIMIT_NOFILE),
        "priority": os.nice(0),
        "socket timeout": socket.getdefaulttimeout(),
        "locale": locale.setlocale(locale.LC_ALL),
        "directory": os.getcwd(),
        "environment": sorted(name for name in os.environ if not name.startswith("RAFTQ")),
    }


CALLS = {
    process_settings: 1,
    httpx_download: 50,
    httpx2_download: 4,
    requests_download: 4,
    xml_document: 100,
    numpy_failure: 8,
    numpy_algebra: 4,
    pillow_thumbnail: 2,
    matplotlib_chart: 1,
    sqlalchemy_session: 2,
    sqlite_file: 2,
    pydantic_model: 2,
    logging_handler: 2,
    recorded_warning: 2,
    decimal_context: 2,
    subprocess_signals: 1,
    multiprocessing_pool: 1,
    futures_pools: 1,
    asyncio_run: 2,
    anyio_run: 2,
}
"""How often each function is called while its memory is measured."""


def start_tracing():
    tracemalloc.start()


def peak_bytes():
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak


def call(name: str) -> str:
    return repr(globals()[name]())


def measure(function, run):
    """Return the distinct outcomes and the peak memory of the calls that `run` makes by name."""
    outcomes = {run(function.__name__)}  # The first call imports the library.
    run("start_tracing")
    outcomes |= {run(function.__name__) for _ in range(CALLS[function])}
    return sorted(outcomes), int(run("peak_bytes"))


def run_here(name):
    try:
        return call(name)
    except ValueError as error:
        return f"ValueError: {error}"


if __name__ == "__main__":
    print(json.dumps({function.__name__: measure(function, run_here) for function in CALLS}))
