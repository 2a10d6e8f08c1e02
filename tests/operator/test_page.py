"""The status page in headless Chromium, against real daemons."""

import json
import os
import re
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from daemons import HAYSTACKCTL, HOST, TIMEOUT, Cluster, run, until

MARKUP = "<img src=x onerror=alert(1)></h3><b>&amp;\"'"
SCREENSHOTS = Path(os.environ["HAYSTACK_TARGET"], "screenshots")
expect.set_options(timeout=TIMEOUT * 1000)


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"))


@contextmanager
def open_page(browser, cluster):
    """The page of the first node. It must raise no error and load nothing from elsewhere."""
    url, errors = f"http://{HOST}:{cluster.metrics_ports[0]}/", []
    with browser.new_context() as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error))
        page.on("dialog", lambda dialog: errors.append(dialog))
        page.on("request", lambda request: request.url.startswith(url) or errors.append(request.url))
        page.goto(url)
        yield page
    assert errors == []


def capture(page, name):
    for shape, width in (("narrow", 390), ("wide", 1280)):
        page.set_viewport_size({"width": width, "height": 800})
        page.screenshot(path=SCREENSHOTS / f"{name}-{shape}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, "the page scrolls sideways"


def expect_health(page, health):
    expect(page.locator("#health .badge")).to_have_text(health)


def test_health_through_failures_and_a_zone_with_markup(browser, tmp_path):
    zones = ["east", "west", MARKUP]
    cluster = Cluster(tmp_path, partitions=64, zone=zones.__getitem__)
    with cluster, open_page(browser, cluster) as page:
        run(*cluster.ctl, "put", "secret-key", "secret-value")
        expect_health(page, "ok")
        expect(page.locator("#map .ok")).to_have_count(65)
        expect(page.locator("#links td.up, #links td.lossy")).to_have_count(6)
        expect(page.locator(".zone h3")).to_have_text([f"zone {zone}" for zone in sorted(zones)])
        expect(page.locator(".node").first).to_contain_text(re.compile(r"memory.* of .*disk.* free, log"))
        expect(page.locator("#health")).to_contain_text("can survive the loss of any one zone")
        assert page.locator("main img").count() == 0
        with subprocess.Popen([*cluster.ctl, "verify", "--rate=500"], stdout=subprocess.DEVNULL) as load:
            try:
                expect(page.locator("#throughput .legend")).to_contain_text(re.compile("writes [1-9]"))
                expect(page.locator("#latency path").nth(3)).to_have_attribute("d", re.compile("L"))
                page.get_by_role("button", name="load").click()
                expect(page.locator("#legend")).to_contain_text("log entries")
                page.get_by_role("button", name="leader").click()
                page.locator("#map div").nth(7).hover()
                expect(page.locator("#detail")).to_contain_text("partition 7: ok · leader n")
                capture(page, "healthy")
                assert not re.search("secret|haystack-verify", cluster.get("/page.json"))
            finally:
                load.terminate()

        cluster.kill(2)
        expect(page.locator("#map .degraded")).to_have_count(65)
        expect(page.locator("#health")).to_contain_text("the loss of zone east would stop service")
        expect(page.locator("#health")).to_contain_text(f"can survive the loss of zone {MARKUP}")
        expect(page.locator("#links td.silent")).to_have_count(2)
        expect(page.locator("#health")).to_contain_text(re.compile(r"n2 \(.*does not answer.*What to do.*On n2, check"))
        expect(page.locator("#events")).to_contain_text("suspectn2")
        capture(page, "node-killed")

        cluster.kill(1)
        expect(page.locator("#map .unavailable")).to_have_count(65)
        expect(page.locator("#health")).to_contain_text("no majority of replicas")
        expect(page.locator("#health")).to_contain_text("some or all data is not served")
        expect(page.locator("#stale")).to_be_hidden()
        capture(page, "majority-down")

        cluster.kill(0)
        expect(page.locator("#stale")).to_contain_text(re.compile("Stale data from .*n0 does not answer"))
        capture(page, "stale")

        for node in range(3):
            cluster.start(node)
        expect_health(page, "ok")
        expect(page.locator("#stale")).to_be_hidden()


@pytest.mark.parametrize(("sender", "receiver"), [(0, 1), (1, 0)])
def test_a_one_way_cut_stands_out(browser, tmp_path, cut, sender, receiver):
    with Cluster(tmp_path) as cluster, open_page(browser, cluster) as page:
        expect_health(page, "ok")
        cut(cluster.addresses[sender], cluster.addresses[receiver])
        expect(page.locator("#health")).to_contain_text(f"packets from n{sender} do not reach n{receiver}")
        expect(page.locator("#links .one-way")).to_have_attribute("title", re.compile(f"n{sender} → n{receiver}"))
        capture(page, "one-way-cut")


@pytest.mark.parametrize(("count", "widths"), [(7, [390, 900, 1280]), (14, [900, 1280]), (32, [900, 1280])])
def test_the_link_matrix_of_a_large_cluster_is_shown_whole(browser, tmp_path, count, widths):
    with Cluster(tmp_path, nodes=1) as cluster, open_page(browser, cluster) as page:
        document = json.loads(cluster.get("/page.json"))
        document["nodes"] = [document["nodes"][0] | {"name": f"haystack-{node}"} for node in range(count)]
        link = {"state": "up", "rtt_us": 123_000, "loss_ppm": 1000}
        rows = [[None if row == column else link for column in range(count)] for row in range(count)]
        rows[0][-1] = {"state": "one-way"}
        document["links"] = {"nodes": list(range(count)), "rows": rows}
        page.route("**/page.json", lambda route: route.fulfill(json=document))
        for width in widths:
            page.set_viewport_size({"width": width, "height": 800})
            page.reload()
            expect(page.locator("#links td.up")).to_have_count(count * (count - 1) - 1)
            page.locator("#network").screenshot(path=SCREENSHOTS / f"links-{count}-{width}.png")
            overflows = "elements => elements.filter(it => it.scrollWidth > it.clientWidth).length"
            assert page.locator("#links, #links td").evaluate_all(overflows) == 0, width


def test_a_node_shows_its_redis_clients_and_no_keys(browser, tmp_path):
    with Cluster(tmp_path) as cluster, open_page(browser, cluster) as page:
        expect_health(page, "ok")
        command = ["redis-cli", "-p", str(cluster.ports[1]), "-r", "-1", "-i", "0.01", "incr", "secret-key"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as load:
            try:
                figures = re.compile(r"Redis1 connectioncommands[1-9].*/s, errors 0/slatencyp50 \d.*, p99 \d")
                expect(page.locator(".node").nth(1)).to_contain_text(figures)
                capture(page, "redis-clients")
                assert "secret" not in cluster.get("/page.json")
            finally:
                load.terminate()


def test_the_sentinel_primary_is_shown(browser, tmp_path):
    with Cluster(tmp_path) as cluster, open_page(browser, cluster) as page:
        expect(page.locator("#about")).to_contain_text(re.compile(r"Sentinel primary n\d"))
        expect(page.locator(".node", has_text="Sentinelprimary")).to_have_count(1)


def reported_bytes(cluster):
    return sum(group["bytes"] or 0 for group in json.loads(cluster.get("/page.json"))["groups"])


def test_a_rebalance_shows_its_moves(browser, tmp_path):
    with Cluster(tmp_path, nodes=4, spares=1, partitions=16) as cluster, open_page(browser, cluster) as page:
        run(*cluster.ctl, "load", "--format=tsv", "-", input="".join(f"{n}\t{'v' * 10_000}\n" for n in range(3000)))
        # A move shows the size that its partition has last reported.
        until(lambda: reported_bytes(cluster) >= 3000 * 10_000, 0.2)
        run(*cluster.ctl, "config", "set", "snapshot_rate", "1MiB")
        # Had it joined earlier, the cluster could have rebalanced by itself, while the partitions were small.
        cluster.start(3)
        expect(page.locator(".node.ok")).to_have_count(4)
        run(*cluster.ctl, "rebalance")
        expect(page.locator("#moves")).to_contain_text(re.compile(r"partition \d+ balance.*→ n3.* of .*MiB"))
        expect(page.locator("#map .moving").first).to_be_visible()
        capture(page, "rebalance")


def test_1024_partitions(browser, tmp_path):
    with Cluster(tmp_path, partitions=1024) as cluster, open_page(browser, cluster) as page:
        expect(page.locator("#map .ok")).to_have_count(1025)
        capture(page, "1024-partitions")


def test_the_page_follows_a_key_rotation(tmp_path):
    with Cluster(tmp_path) as cluster:
        old, new = tmp_path / "old.key", tmp_path / "new.key"
        old.write_text(cluster.key_file.read_text())
        new.write_text(run(HAYSTACKCTL, "key", "new"))
        before = cluster.get("/page.json")
        for step, key in (("add", new), ("use", new), ("remove", old)):
            run(HAYSTACKCTL, "key", step, key, "--ring", cluster.key_file)
            cluster.reload()
        run(*cluster.ctl, "put", "key", "value")
        assert ", 0 keys" in before
        until(lambda: ", 1 key" in cluster.get("/page.json"))
