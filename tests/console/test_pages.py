"""The pages of a healthy cluster, and the frame around them."""

import re
import subprocess

from console_case import ConsoleCase
from dev_cluster import BINARIES, DevCluster, encoded, free_ports, until
from playwright.sync_api import expect


class Pages(ConsoleCase):
    def test_overview_and_activity_show_the_load(self) -> None:
        load = self.cluster.spawn("bench put --clients 1 --keys 2 --key-prefix hot/ --duration 2m")
        self.addCleanup(load.terminate)
        self.open("", via=1)
        self.sees("Healthy", "3 of 3", "Survives the loss of1 node")
        expect(self.page.locator(".legend", has_text="Writes")).to_have_text(re.compile("[1-9]"))
        self.check_layout("overview")
        self.link("Activity").click()
        expect(self.rows("Hot shards").first).to_contain_text("default")
        expect(self.rows("Hot keys").first).to_contain_text("hot/")
        expect(self.rows("Load by prefix").first).to_contain_text("hot/")
        expect(self.rows("Load by keyspace").first).to_contain_text("default")
        expect(self.rows("Load by client address").first).to_contain_text("127.0.0.1")
        self.check_layout("activity")
        self.assertEqual([u for u in self.requests if not u.startswith(self.cluster.urls[1])], [])

    def test_nodes_have_zones_and_round_trips(self) -> None:
        self.cluster.kvctl("node label 2 zone=west")
        self.open("nodes")
        expect(self.rows("3 nodes").filter(has_text="n2")).to_contain_text("west")
        expect(self.page.locator(".links td", has_text=" ms")).to_have_count(6)
        self.check_layout("nodes")
        self.link("n2").first.click()
        self.sees("zone=west", "Clock offset")

    def test_shards_have_one_leader_each(self) -> None:
        self.open("shards", keyspace="default")
        expect(self.page.locator(".replica.leader")).to_have_count(4)
        expect(self.page.locator(".replica.follower")).to_have_count(8)
        self.check_layout("shards")
        self.link("Shard 2").click()
        self.page.reload()
        expect(self.rows("Replicas").filter(has_text="follower")).to_have_count(2)
        self.check_layout("shard")

    def test_locks_show_holders_and_waiters(self) -> None:
        lease = self.cluster.rpc("Leases/GrantLease", ttl="300s")["lease"]["id"]
        self.cluster.rpc("Locks/AcquireLock", key=encoded("locks/nightly"), lease_id=lease)
        self.addCleanup(self.cluster.spawn("lock locks/nightly -- /bin/true").terminate)
        self.open("activity", tab="locks")
        expect(self.rows("Leases").filter(has_text=lease)).to_contain_text("locks/nightly")
        expect(self.rows("Awaited locks")).to_contain_text("locks/nightly")
        self.sees("No prepared transactions")
        self.check_layout("locks")

    def test_keyspaces_show_their_space(self) -> None:
        self.cluster.kvctl("keyspace create sized --shards 1", "-k sized put key value")
        self.open("data")
        sizes = self.rows("Keyspaces").filter(has_text="sized").locator("td.number")
        # The sizes include the headers of the rows.
        expect(sizes).to_have_text(["1", "34 B", "92 B", "0 B"])
        self.check_layout("keyspaces")

    def test_backups_and_mirrors(self) -> None:
        self.open("activity", tab="backups")
        self.sees("never", "No mirrors")
        self.cluster.kvctl("backup create ./backups")
        expect(self.rows("Backups")).not_to_contain_text("never")
        expect(self.rows("Holds")).to_contain_text("0 B")
        self.button("Release").click()
        self.check_layout("holds")
        self.button("Release hold").click()
        self.sees("No holds")
        standby = DevCluster(nodes=1)
        self.addCleanup(standby.stop)
        standby.start()
        standby.spawn(f"mirror run --from 127.0.0.1:{self.cluster.port}")
        self.page.goto(f"{standby.url}/#/activity?tab=backups")
        expect(self.rows("Mirrors")).to_contain_text(str(self.cluster.port))
        self.check_layout("backups")

    def test_single_node_is_healthy(self) -> None:
        grpc, address = (f"127.0.0.1:{port}" for port in free_ports(2))
        start = f"start --data-dir single --shards 1 --listen {grpc} --http-listen {address}"
        log = self.cluster.path / "single.log"
        with log.open("w") as output:
            node = subprocess.Popen(
                [BINARIES / "kvnode", *start.split()], cwd=self.cluster.path, stderr=output
            )
        self.addCleanup(node.wait)
        self.addCleanup(node.terminate)
        until(lambda: node.poll() or "node: serving" in log.read_text(), "the node")
        self.assertIsNone(node.poll(), log.read_text())
        self.page.goto(f"http://{address}")
        self.sees("UNDER_REPLICATED", "The cluster is healthy", "A single node has no redundancy")
        expect(self.page.locator(".notice.warn, .tile.warn")).to_have_count(0)
        self.check_layout("single-node")

    def test_only_the_front_end_has_a_playground(self) -> None:
        self.open("playground", via=1)
        self.sees("No such page")
        expect(self.link("Playground")).to_have_count(0)

    def test_theme_survives_a_reload(self) -> None:
        self.open("overview")
        self.button("Switch theme").click()
        self.page.reload()
        expect(self.page.locator("html")).to_have_css("color-scheme", "dark")

    def test_hidden_tab_stops_polling(self) -> None:
        self.open("nodes")
        self.sees("3 nodes")
        hide = """(value) => {
            Object.defineProperty(document, "hidden", { value, configurable: true });
            document.dispatchEvent(new Event("visibilitychange", { bubbles: true }));
        }"""
        header = self.page.locator("main > header")
        self.page.evaluate(hide, True)
        expect(header).to_contain_text(re.compile(r" [6-9] s ago"))
        self.page.evaluate(hide, False)
        expect(header).to_contain_text(re.compile(r" [12] s ago"))
