"""Another site cannot use a node through the browser, even without authentication."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from console_case import REBOUND_NAME, ConsoleCase
from dev_cluster import encoded, until

PUT = json.dumps({"key": encoded("forged"), "value": encoded("1")})
# A simple request, which the browser sends without asking the server first.
POST = """([url, body]) => fetch(url, { method: "POST", mode: "no-cors", body }).catch(() => {})"""


class BlankPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Origins(ConsoleCase):
    def test_other_origin_cannot_write(self) -> None:
        site = ThreadingHTTPServer(("127.0.0.1", 0), BlankPage)
        threading.Thread(target=site.serve_forever).start()
        self.addCleanup(site.server_close)
        self.addCleanup(site.shutdown)
        self.page.goto(f"http://127.0.0.1:{site.server_port}")
        # The page cannot see the statuses, which prove that the requests reached the servers.
        statuses: list[int] = []
        tools = self.page.context.new_cdp_session(self.page)
        tools.on("Network.responseReceivedExtraInfo", lambda it: statuses.append(it["statusCode"]))
        tools.send("Network.enable")
        for url in [self.cluster.url, self.cluster.urls[1]]:
            self.page.evaluate(POST, [f"{url}/v1/rpc/Kv/Put", PUT])
        self.page.evaluate(POST, [f"{self.cluster.url}/dev/command", "cut 1 2"])
        self.assertFalse(self.cluster.get("forged")["found"])
        # Events arrive only during a call to the browser.
        until(lambda: self.page.evaluate("true") and statuses.count(403) == 3, "three refusals")

    def test_rebound_name_is_refused(self) -> None:
        # The form stands for a page that was loaded before its name pointed to the node.
        form = '<form method="post" action="/v1/rpc/Cluster/GetMap"><button>Send</button></form>'
        self.page.route("**/form", lambda route: route.fulfill(content_type="text/html", body=form))
        for url, paths in [
            (self.cluster.urls[1], ["/", "/v1/kv"]),
            (self.cluster.url, ["/", "/v1/kv", "/dev/nodes"]),
        ]:
            for host, status in [("127.0.0.1", 200), (REBOUND_NAME, 403)]:
                origin = url.replace("127.0.0.1", host)
                self.page.goto(f"{origin}/form")
                with self.page.expect_navigation() as posted:
                    self.button("Send").click()
                self.assertEqual(posted.value.status, status, origin)
                for path in paths:
                    response = self.page.goto(origin + path)
                    self.assertEqual(response and response.status, status, origin + path)

    def test_stored_value_is_no_page(self) -> None:
        self.cluster.put("page.html", "<!doctype html><h1>stored</h1>")
        self.open("overview", via=1)
        with self.page.expect_download():
            self.page.evaluate("location.assign('/v1/kv/page.html')")

    def test_policy_forbids_markup(self) -> None:
        for via in [0, 1]:
            self.open("overview", via=via)
            with self.page.expect_event("pageerror"):
                self.page.evaluate("() => { try { document.body.innerHTML = '<p>' } catch {} }")
            self.assertIn("require-trusted-types-for", self.errors.pop())
