"""Follows "Deploying new code" with the checkout example, on three nodes with two workers."""

import pytest
from tests.support.documentation.manual import Page
from tests.support.recipes.checkout_releases import STOCK, Shop
from tests.support.recipes.deployment import WAIT_SECONDS

from raftq.local_cluster import LocalCluster

PAGE = Page("guide/deploying-code.md")
ASLEEP = "signal:paid"
NEEDED = "patch 'cards' in patches or retired_patches"


@pytest.mark.timeout(900)
def test_three_releases_and_a_rollback_charge_each_order_once(tmp_path):
    with LocalCluster(tmp_path / "nodes") as cluster, Shop(cluster, tmp_path) as shop:
        shop.start_workers()
        old = shop.place(500)
        shop.wait_for(ASLEEP, old)

        check_the_second_release(shop)
        roll_out_while_the_leader_dies(shop, old[:100])
        patched = shop.place(40)
        shop.wait_for(ASLEEP, patched)
        roll_back_and_forward(shop, old[100:200], patched[:20])
        delete_the_patch_too_early(shop, old[200:])
        delete_the_patch(shop, patched[20:])

        sold = len(shop.task_ids)
        assert [charge.order for charge in shop.charges(range(sold))] == list(range(sold))
        assert {charge.provider for charge in shop.charges(old)} == {"bank"}
        assert {charge.provider for charge in shop.charges(patched)} == {"card"}
        assert shop.rows("SELECT available FROM stock") == [(STOCK - sold,)]
        accounts = dict(shop.rows("SELECT name, cents FROM accounts"))
        assert accounts == {"provider": -2500 * sold, "sales": 2500 * sold}


def finish(shop, orders):
    shop.pay(orders)
    shop.wait_for("done", orders)


def place_on_both_releases(shop):
    """Return sleeping orders, of which each of the two running releases has charged some."""
    orders = []

    def place_more():
        orders.extend(shop.place(30))
        shop.wait_for(ASLEEP, orders)
        return len({charge.release for charge in shop.charges(orders)}) == 2

    shop.wait(place_more, "charges by both releases")
    return orders


def check_the_second_release(shop):
    command, finding, _, summary = PAGE.blocks("console")[0].splitlines()
    rejected = shop.raftq(command.removeprefix("$ raftq "), "undeclared")
    printed = rejected.stdout.splitlines()
    assert (rejected.returncode, printed[0], printed[-1]) == (1, finding, summary)
    assert shop.replay("only-versioned") == ([("late", 500)], [])
    problems, (patch,) = shop.replay("second")
    assert (problems, patch["tasks"], patch["can_advance"]) == ([], 500, False)


def roll_out_while_the_leader_dies(shop, old):
    shop.deploy("second", "east")
    mixed = place_on_both_releases(shop)
    leader = shop.cluster.wait_leader(WAIT_SECONDS)
    shop.pay(mixed)
    in_flight = shop.place(60)
    shop.wait(lambda: shop.charges(in_flight), "a charge")
    leader.kill()
    finish(shop, old + in_flight)
    shop.wait_for("done", mixed)
    leader.start()
    shop.deploy("second", "west")


def roll_back_and_forward(shop, old, patched):
    assert shop.replay("first") == ([("needs_code", 40)], [])
    shop.deploy("first")
    shop.pay(patched)
    finish(shop, old)
    shop.wait_for(f"raftq.needs:{NEEDED}", patched)
    # A task does not wait at the moment at which a worker checks it again.
    why = f"task why {shop.task_ids[patched[0]]}"
    shop.wait(lambda: NEEDED in shop.raftq(why).stdout, "`why` to name the patch")
    shop.wait(lambda: NEEDED in shop.raftq("doctor").stdout, "`doctor` to name the patch")

    shop.deploy("second")
    shop.wait_for("done", patched)
    assert not any(shop.client.task(shop.task_ids[order]).errors for order in patched)


def delete_the_patch_too_early(shop, old):
    assert shop.replay("third")[0] == [("needs_code", len(old))]
    shop.deploy("third")
    shop.pay(old[20:25])
    shop.wait_for("raftq.needs:patch 'cards' in patches, with its old branch", old[20:25])

    shop.deploy("without-the-name")
    shop.pay(old[:20])
    shop.wait_for("dead", old[:25])

    shop.deploy("second")
    (retry,) = PAGE.blocks("sh")
    assert shop.raftq(retry.removeprefix("raftq ")).returncode == 0
    shop.pay(old[25:])
    shop.wait_for("done", old)


def delete_the_patch(shop, patched):
    problems, (patch,) = shop.replay("second")
    assert (problems, patch["can_advance"]) == ([], True)
    assert PAGE.blocks("text")[0].strip() in shop.raftq("replay checkout:app", "second").stdout
    assert shop.replay("without-the-name")[0] == [("needs_code", len(patched))]
    assert shop.replay("third")[0] == []
    shop.deploy("third", "east")
    mixed = place_on_both_releases(shop)
    finish(shop, mixed)
    assert {charge.provider for charge in shop.charges(mixed)} == {"card"}
    shop.deploy("third", "west")
    finish(shop, patched)
