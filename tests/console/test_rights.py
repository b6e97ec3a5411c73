"""The console with authentication."""

import os
import signal

from console_case import ConsoleCase
from playwright.sync_api import expect

PASSWORD = "correct horse"


class Rights(ConsoleCase):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cluster = cls.cluster
        for key in ["shop/tea", "payroll/ada", "motd", "motd2"]:
            cluster.put(key, f"value of {key}")
        cluster.kvctl(
            "keyspace create votes --type counter --shards 1 --serve-unconfirmed",
            "-k votes incr ballot 1",
            "role add shop",
            "grant shop read --prefix shop/",
            "role add ranges",
            "grant ranges read --exact motd",
        )
        for user, role in [("root", "root"), ("ada", "shop"), ("bob", "ranges"), ("eve", "shop")]:
            account = {"user": user, "password": PASSWORD, "roles": [role]}
            cluster.rpc("Auth/ChangeAuth", add_user=account)
        cluster.token = cluster.rpc("Auth/Login", user="root", password=PASSWORD)["token"]
        cluster.kvctl("auth enable")

    def sign_in(self, user: str, password: str = PASSWORD) -> None:
        self.open("", via=1)
        self.field("User").fill(user)
        self.field("Password").fill(password)
        self.page.keyboard.press("Enter")

    def test_limited_user_sees_only_the_granted_prefix(self) -> None:
        self.sign_in("nobody", "wrong password")
        self.sees("Not signed in")
        self.check_layout("login")
        self.sign_in("ada")
        expect(self.page.locator(".entry")).to_have_text(["shop/", "tea"])
        self.link("tea").click()
        self.sees("value of shop/tea", "read-only")
        self.check_layout("limited")
        self.open("data", via=1, key="payroll/ada")
        self.sees("Not permitted")
        self.link("Nodes").click()
        self.sees("needs the monitor permission")
        self.assertEqual([url for url in self.requests if "/Monitor/" in url], [])
        self.button("Sign out").click()
        self.sees("Sign in to Quorate")
        self.assertEqual(self.page.evaluate("sessionStorage.length"), 0)

    def test_grant_that_is_no_prefix(self) -> None:
        self.sign_in("bob")
        expect(self.page.locator(".entry")).to_have_text(["motd"])

    def test_revocation_takes_keys_off_the_screen(self) -> None:
        self.sign_in("eve")
        expect(self.link("tea")).to_be_visible()
        change = {"user": "eve", "add": ["ranges"], "remove": ["shop"]}
        self.cluster.rpc("Auth/ChangeAuth", change_roles=change)
        expect(self.link("tea")).to_have_count(0)
        self.cluster.rpc("Auth/ChangeAuth", change_roles={"user": "eve", "remove": ["ranges"]})
        self.sees("Not permitted")
        expect(self.page.locator(".user")).to_be_empty()
        self.cluster.rpc("Auth/ChangeAuth", remove_user="eve")
        self.page.reload()
        self.sees("Sign in to Quorate")

    def signal_majority(self, number: int) -> None:
        for node in [2, 3]:
            os.kill(self.cluster.pids[node], number)

    def test_without_a_quorum_there_is_status_but_no_key(self) -> None:
        self.open("playground")
        self.button("Use a token").click()
        self.field("Token").fill(self.cluster.token)
        self.button("Sign in").click()
        self.sees("Not permitted")
        self.sign_in("root")
        self.sees("3 of 3")
        self.open("data", via=1, keyspace="votes", key="ballot")
        self.sees("replicas agree")
        self.addCleanup(self.signal_majority, signal.SIGCONT)
        self.signal_majority(signal.SIGSTOP)
        self.sees("Hidden without a quorum")
        self.assertNotIn("ballot", self.page.content())
        self.requests.clear()
        self.page.reload()
        self.sees("Hidden without a quorum", "No quorum")
        self.check_layout("unconfirmed")
        for page, text in [("Overview", "1 of 3"), ("Nodes", "silent"), ("Shards", "unavailable")]:
            self.link(page).click()
            self.sees(text)
        self.assertEqual([url for url in self.requests if "/Crdt/" in url], [])
        self.signal_majority(signal.SIGCONT)
        self.link("Data").click()
        self.sees("payroll/")
