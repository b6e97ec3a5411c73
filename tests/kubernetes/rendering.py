"""Checks of the chart that need no cluster. Run from the top of the repository."""

import json
import re
import tempfile
import unittest
from pathlib import Path

import yaml  # type: ignore[import-untyped]
from release import CHART
from runner.support import Json, refused, run

OPTIONS = "--values=tests/kubernetes/options.yaml"
MONITORING = "--set=monitoring.serviceMonitor.enabled=true,monitoring.alerts.enabled=true"
GENERATED = "--set=tls.source=generated"
OWN_SECRET = "--set=clusterSecret.existingSecret=own"
BACKUP = "backup.enabled=true,backup.existingClaim=safe"


def render(*options: str) -> dict[str, Json]:
    """Returns the objects by their kind and the suffix of their name."""
    text = run("helm", "template", "q", CHART, "--set=tls.source=certManager", *options)
    objects = filter(None, yaml.safe_load_all(text))
    return {it["kind"] + it["metadata"]["name"].removeprefix("q-quorate"): it for it in objects}


def pods(objects: dict[str, Json]) -> dict[str, Json]:
    """Returns the pods and pod templates by the objects that have them."""
    found = {}
    for name, it in objects.items():
        if it["kind"] == "Pod":
            found[name] = it
        elif it["kind"] in ("StatefulSet", "Job", "CronJob"):
            found[name] = it["spec"].get("jobTemplate", it)["spec"]["template"]
    return found


class Chart(unittest.TestCase):
    def test_lint(self) -> None:
        run("helm", "lint", "--strict", CHART, OPTIONS, MONITORING, f"--set={BACKUP}")

    def test_version_is_that_of_the_binaries(self) -> None:
        chart = yaml.safe_load(Path(CHART, "Chart.yaml").read_text())
        lines = Path("Cargo.toml").read_text().splitlines()
        self.assertIn(f"version = {json.dumps(chart['appVersion'])}", lines)

    def test_the_manual_builds_the_image_that_the_chart_runs(self) -> None:
        [node] = pods(render())["StatefulSet"]["spec"]["containers"]
        for page in ("kubernetes", "deployment"):
            text = Path(f"docs/{page}.md").read_text()
            self.assertEqual(set(re.findall(r"\bquorate:\d+\.\d+\.\d+", text)), {node["image"]})
            self.assertRegex(text, f"docker build .*-t {node['image']} ")

    def test_scaling_and_users_restart_no_pod(self) -> None:
        one = render("--set=replicas=1")["StatefulSet"]
        five = render("--set=replicas=5,users.ada.roles={root},allowFounding=false")["StatefulSet"]
        self.assertEqual(one["spec"]["template"], five["spec"]["template"])

    def test_the_source_of_a_number_restarts_no_pod(self) -> None:
        one, other = (render(f"{it}=config.max-watches=9") for it in ("--set", "--set-json"))
        self.assertEqual(one["StatefulSet"], other["StatefulSet"])

    def test_the_cluster_version_is_held_on_request_and_not_by_a_key(self) -> None:
        self.assertNotRegex(json.dumps(render()["StatefulSet"]), "(?i)hold.cluster.version")
        pod = render("--set=holdClusterVersion=true")["StatefulSet"]["spec"]["template"]
        [node] = pod["spec"]["containers"]
        self.assertIn({"name": "QUORATE_HOLD_CLUSTER_VERSION", "value": "true"}, node["env"])
        self.assertNotIn("hold-cluster-version", pod["metadata"]["annotations"]["quorate/config"])

    def test_readiness_covers_traffic_and_rollouts_but_not_the_peers(self) -> None:
        objects = render()
        spec = objects["StatefulSet"]["spec"]
        [node] = spec["template"]["spec"]["containers"]
        self.assertEqual(node["readinessProbe"]["httpGet"]["path"], "/caughtupz?serving=true")
        [rollout] = [it for it in node["env"] if it["name"] == "QUORATE_ROLLOUT_ID"]
        self.assertIn("controller-revision-hash", rollout["valueFrom"]["fieldRef"]["fieldPath"])
        self.assertNotIn("publishNotReadyAddresses", objects["Service"]["spec"])
        # A stopped cluster needs both to start.
        self.assertTrue(objects["Service-peers"]["spec"]["publishNotReadyAddresses"])
        self.assertEqual(spec["podManagementPolicy"], "Parallel")

    def test_the_console_has_its_names_and_can_be_turned_off(self) -> None:
        on = json.dumps(render("--set=http.hosts={db.example}"))
        self.assertRegex(on, r"http-hosts = [^=]*q-quorate\.default\.svc,[^=]*,db\.example")
        self.assertNotRegex(json.dumps(render("--set=http.enabled=false")), r"[: ]7480\b")

    def test_nothing_is_random_with_external_secrets(self) -> None:
        options = (OPTIONS, MONITORING, OWN_SECRET)
        self.assertEqual(render(*options), render(*options))
        self.assertNotIn("ConfigMap-refusal", list(render(*options)))

    def test_a_rendering_has_no_secret_and_names_the_values_to_set(self) -> None:
        secret, tls = "clusterSecret.existingSecret", "tls.source=certManager"
        for options, named in (
            ([GENERATED], {secret, tls}),
            ([GENERATED, OWN_SECRET], {tls}),
            ([], {secret}),
        ):
            objects = render(OPTIONS, *options)
            secrets = [it for it in objects.values() if it["kind"] == "Secret"]
            self.assertTrue(secrets)
            for it in [*secrets, objects["ConfigMap-refusal"]]:
                self.assertEqual(set(it["data"].values()), {""})
                [message] = [key for key in it["data"] if " " in key]
                self.assertEqual({value for value in (secret, tls) if value in message}, named)

    def test_cert_manager_issues_every_certificate_in_use(self) -> None:
        objects = render(MONITORING).values()
        issued = {it["spec"]["secretName"] for it in objects if it["kind"] == "Certificate"}
        users = json.dumps([it for it in objects if it["kind"] != "Certificate"])
        self.assertEqual(issued, set(re.findall(r"q-quorate-(?:\w+-tls|ca)", users)))

    def test_alerts_are_valid_and_confined_to_the_release(self) -> None:
        spec = render(MONITORING)["PrometheusRule"]["spec"]
        with tempfile.NamedTemporaryFile("w") as file:
            print(yaml.safe_dump(spec), file=file, flush=True)
            run("promtool", "check", "rules", file.name)
        expressions = [rule["expr"] for group in spec["groups"] for rule in group["rules"]]
        sources = "".join(path.read_text() for path in Path("deploy/prometheus").iterdir())
        self.assertEqual(len(expressions), sources.count(" expr:"))
        for expression in expressions:
            metrics = re.findall(r"quorate_\w+|\bup\b", expression)
            self.assertEqual(expression.count('{job="default/q-quorate"'), len(metrics))
            self.assertTrue(metrics, expression)

    def test_empty_lists_open_no_port(self) -> None:
        policy = render('--set-json=networkPolicy={"enabled":true,"clients":[],"scrapers":[]}')
        self.assertTrue(all(rule["from"] for rule in policy["NetworkPolicy"]["spec"]["ingress"]))

    def test_backups_are_verified_before_they_are_pruned(self) -> None:
        objects = render(f"--set={BACKUP},backup.users=true,backup.recipients={{age1a}}")
        pod = pods(objects)["CronJob-backup"]
        steps = pod["spec"]["initContainers"] + pod["spec"]["containers"]
        expected = [
            "backup create /backups/q-quorate --incremental --full-every=24h"
            " --compress --users --recipient=age1a",
            "backup verify /backups/q-quorate",
            "backup prune /backups/q-quorate --keep=7 --older-than=7d",
        ]
        self.assertEqual([" ".join(it["args"]) for it in steps], expected)
        self.assertEqual(len(pod["spec"]["containers"]), 1)

    def test_every_step_of_a_backup_reaches_s3(self) -> None:
        s3 = {"location": "s3://b/a b", "envSecret": "e", "filesSecret": "f", "options": ["--s3-x"]}
        values = "--set-json=backup=" + json.dumps({"enabled": True, "s3": s3})
        for tls in ("true", "false"):
            objects = render(values, f"--set=tls.enabled={tls},auth.enabled={tls}")
            pod = pods(objects)["CronJob-backup"]["spec"]
            [files] = pod["volumes"]
            self.assertIn({"secret": {"name": "f"}}, files["projected"]["sources"])
            for step in pod["initContainers"] + pod["containers"]:
                self.assertEqual(step["args"][2:4], ["s3://b/a b", "--s3-x"])
                self.assertEqual(step["envFrom"], [{"secretRef": {"name": "e"}}])

    def test_a_backup_is_admitted_as_a_client_and_is_no_node(self) -> None:
        policy = '--set-json=networkPolicy={"enabled":true,"clients":[]}'
        objects, without = render(f"--set={BACKUP}", policy), render(policy)
        labels = pods(objects)["CronJob-backup"]["metadata"]["labels"].items()
        [client] = objects["NetworkPolicy"]["spec"]["ingress"][1]["from"]
        self.assertLessEqual(client["podSelector"]["matchLabels"].items(), labels)
        self.assertFalse(objects["Service"]["spec"]["selector"].items() <= labels)
        self.assertEqual(objects["StatefulSet"], without["StatefulSet"])
        self.assertNotIn("CronJob-backup", without)

    def test_the_number_of_copies_is_applied_without_a_restart(self) -> None:
        objects, without = render("--set=config.replicas=3"), render()
        self.assertEqual(objects["StatefulSet"], without["StatefulSet"])
        self.assertEqual(objects["ConfigMap-founders"]["data"]["QUORATE_REPLICAS"], "3")
        self.assertIn('"set", "replicas", "3"', json.dumps(objects["Job-configure"]))
        self.assertNotIn('"set", "replicas"', json.dumps(without["Job-configure"]))

    def test_a_recovery_gets_the_volume_of_every_survivor(self) -> None:
        objects = render("--set=maintenance.command=recover plan,maintenance.nodes={0,3}")
        spec = objects["Pod-maintenance"]["spec"]
        directories = [f"--data-dir=/volumes/{it}/node" for it in (0, 3)]
        self.assertEqual(spec["containers"][0]["args"], ["recover", "plan", *directories])
        claims = re.findall(r'"claimName": "(.*?)"', json.dumps(spec))
        self.assertEqual(claims, ["data-q-quorate-0", "data-q-quorate-3"])

    def test_a_sync_asks_the_cluster_for_its_size(self) -> None:
        [resize] = pods(render())["Job-resize"]["spec"]["containers"]
        names = {it["name"] for it in resize["env"]}
        self.assertEqual(names & {"MODE", "KVCTL_IF_REACHABLE"}, {"KVCTL_IF_REACHABLE"})

    def test_declared_keyspaces_wait_for_no_hook(self) -> None:
        job = render("--set=keyspaces.shop.shards=1")["Job-setup-1"]
        self.assertNotIn("helm.sh/hook", job["metadata"]["annotations"])
        self.assertIn('"apply", "/etc/quorate/cluster.toml"', json.dumps(job))
        self.assertNotIn("Job-setup-1", render())

    def test_common_labels_are_everywhere_but_in_selectors(self) -> None:
        options = (OPTIONS, MONITORING, f"--set={BACKUP}")
        objects, without = (render(*options, f"--set=commonLabels.team={it}") for it in "ab")
        for name, it in objects.items():
            self.assertEqual(it["metadata"]["labels"]["team"], "a", name)
            for field in ("selector", "podSelector", "volumeClaimTemplates"):
                self.assertEqual(*(x.get("spec", {}).get(field) for x in (it, without[name])))
        for name, pod in pods(objects).items():
            self.assertEqual(pod["metadata"]["labels"]["team"], "a", name)

    def test_every_pod_has_the_digest(self) -> None:
        digest = "sha256:" + "0" * 64
        values = f"--set={BACKUP},image.tag=1a,image.digest={digest}"
        images = re.findall(r'"image": "(.*?)"', json.dumps(render(OPTIONS, values)))
        self.assertEqual(set(images), {f"quorate:1a@{digest}"})

    def test_pods_use_a_service_account_once_it_exists(self) -> None:
        def accounts(objects: dict[str, Json]) -> dict[str, str | None]:
            return {key: it["spec"].get("serviceAccountName") for key, it in pods(objects).items()}

        self.assertEqual(set(accounts(render()).values()), {None})
        existing = render(f"--set={BACKUP},serviceAccount.name=db")
        self.assertEqual(set(accounts(existing).values()), {"db"})
        self.assertNotIn("ServiceAccountdb", existing)
        created = render("--set=serviceAccount.create=true,serviceAccount.annotations.a=b")
        self.assertEqual(created["ServiceAccount"]["metadata"]["annotations"], {"a": "b"})
        others = {name: it for name, it in accounts(created).items() if it != "q-quorate"}
        self.assertEqual(others, {"Job-resize": None})

    def test_a_load_balancer_has_its_source_ranges(self) -> None:
        values = "--set=service.type=LoadBalancer,service.loadBalancerSourceRanges={10.0.0.0/8}"
        spec = render(values)["Service"]["spec"]
        self.assertEqual(spec["loadBalancerSourceRanges"], ["10.0.0.0/8"])

    def test_the_nodes_accept_the_hosts_of_the_ingress(self) -> None:
        objects = render("--set=ingress.enabled=true,ingress.hosts[0].host=db.example")
        [rule] = objects["Ingress"]["spec"]["rules"]
        backend = {"service": {"name": "q-quorate", "port": {"name": "console"}}}
        path = {"path": "/", "pathType": "Prefix", "backend": backend}
        self.assertEqual(rule, {"host": "db.example", "http": {"paths": [path]}})
        annotations = objects["Ingress"]["metadata"]["annotations"]
        self.assertEqual(list(annotations.values()), ["HTTPS", "4m", "off"])
        self.assertRegex(json.dumps(objects["StatefulSet"]), r"http-hosts = [^=]*,db\.example")

    def test_mistakes_are_refused(self) -> None:
        for values, reason in {
            "replica=5": "'replica' not allowed",
            "replicas=0": "/replicas",
            "replicas=2": "/replicas",
            "config.expect=3": "managed by the chart",
            "config.rollout-id=a": "managed by the chart",
            "config.hold-cluster-version=true": "managed by the chart",
            "tls.enabled=false": "authentication needs TLS",
            "tls.source=existing": "needs tls.existing.",
            "etcdListeners.a=7401": "is taken",
            "users.root.roles={clerk}": "must keep the role root",
            "users.Ada.roles={a},users.Ada.certificate=true": "may have only",
            "clusterSecret.acceptKey=secret": "must differ",
            "monitoring.alerts.enabled=true": "needs monitoring.serviceMonitor",
            "fullnameOverride=a.b": "DNS label",
            "maintenance.command=inspect": "needs the numbers of the pods",
            "maintenance.command=inspect,maintenance.nodes={0,1}": "takes one volume",
            "image.digest=latest": "/image/digest",
            "ingress.enabled=true": "at least one entry in ingress.hosts",
            "ingress.enabled=true,http.enabled=false": "needs http.enabled",
            "service.loadBalancerSourceRanges={10.0.0.0/8}": "needs service.type=LoadBalancer",
            r"commonLabels.app\.kubernetes\.io/component=node": "selects its pods",
            "backup.enabled=true": "exactly one of",
            f"{BACKUP},backup.s3.location=s3://b": "exactly one of",
            f"{BACKUP},fullnameOverride={'a' * 46}": "a CronJob's name",
            "backup.s3.location=bucket": "/backup/s3/location",
            "backup.recipients={AGE-SECRET-KEY-1}": "/backup/recipients",
        }.items():
            with self.subTest(values):
                refused(reason, render, f"--set={values}")


if __name__ == "__main__":
    unittest.main()
