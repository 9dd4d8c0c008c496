"""The dashboard folds the same frames of a traceback as the command line."""

import pytest
from playwright.sync_api import expect
from tests.page.actions import open_view, signed_in
from tests.page.browser import CHROMIUM, chromium
from tests.support.installed_programs import shop_billing, stored_error
from tests.support.real_nodes.secured import SecuredCluster

from raftq.client import Client
from raftq.protocol.tracebacks import fold_traceback

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="tests/install-tools.sh"),
]


def test_the_dashboard_folds_the_same_frames_as_the_command_line(tmp_path_factory):
    errors = []
    for is_installed in (False, True):
        with shop_billing(tmp_path_factory.mktemp("app"), is_installed=is_installed) as billing:
            errors += [stored_error(billing.charge, how) for how in ("chained", "deep", "grouped")]
    with (
        SecuredCluster(tmp_path_factory.mktemp("node"), size=1) as cluster,
        Client(cluster.addresses, token=cluster.token, tls_ca=cluster.ca) as client,
        chromium() as browser,
        signed_in(browser, cluster) as page,
    ):
        for error in errors:
            client.enqueue("bills", b"", max_attempts=1)
            (lease,) = client.lease("bills", worker="w1")
            client.fail(lease.token, error)
            open_view(page, f"task?id={lease.uuid}")
            expect(page.locator(".traceback")).to_have_text(
                fold_traceback(error), use_inner_text=True
            )
