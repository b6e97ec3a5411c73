"""Follows docs/kubernetes-recovery.md."""

import json
import re
from pathlib import Path

from release import Release
from runner.cluster import Cluster
from runner.support import CommandFailed, refused, run, until
from writes import Writes

MANUAL = Path("docs/kubernetes-recovery.md")


def maintain(release: Release, nodes: str, command: str) -> str:
    """Calls the manual's shell function, and returns the log of its pod."""
    log = release.cluster.logs / f"{release.prefix}-maintenance.log"
    [function] = re.findall(r"^on_volumes\(\) \{$.*?^\}$", MANUAL.read_text(), re.M | re.S)
    # `kubectl logs` needs a kubelet.
    function = re.sub(r"\bq\b", release.name, function).replace("kubectl logs", ":")
    run("bash", "-eo", "pipefail", "-c", f"{function}\non_volumes {nodes} '{command}'")
    text = log.read_text()
    log.rename(log.with_suffix(f".{command.replace(' ', '-')}.log"))
    assert "exited with code 0" in text, text
    return text


def loss_of_a_majority(cluster: Cluster) -> None:
    release = Release(cluster, "lost")
    release.install("--set=config.shards=2")
    release.test()
    refused("only for `helm template`", release.upgrade, "--set=maintenance.command=inspect")
    writes, stateful_set = Writes(release), f"statefulset/{release.prefix}"

    with writes.checked("inspect"):
        *others, pod = release.pods()
        run("kubectl", "delete", stateful_set, "--cascade=orphan")
        run("kubectl", "delete", f"pod/{pod.name}")
        report = maintain(release, "2", "inspect")
        assert "Nothing is wrong" in report, report
        release.upgrade()
        release.settle(3)
        assert release.pods()[:2] == others

    # This passes only once the survivor has every write.
    release.kvctl("verify", "--timeout=2m")
    run("kubectl", "delete", stateful_set, "--cascade=foreground")
    until("the pods are gone", lambda: not release.pods())
    run("kubectl", "delete", *(f"pvc/data-{release.prefix}-{it}" for it in (0, 2)))
    plan = maintain(release, "1", "recover plan")
    assert "Nothing was changed" in plan, plan
    result = maintain(release, "1", "recover apply --accept-loss")
    assert "Done." in result, result
    release.upgrade()
    release.settle(3)
    assert release.copies() == {3}, release.copies()
    writes.check()
    release.test()
    release.uninstall()


def has_plan(release: Release, recover: list[str]) -> bool:
    """A dry run also succeeds, without any shard, until a surviving leader has stepped down."""
    try:
        plan = release.kvctl(*recover, "--dry-run", "-o", "json")
    except CommandFailed:
        return False
    return bool(json.loads(plan)["shards"])


def loss_of_some_shards(cluster: Cluster) -> None:
    """Two of five nodes are a majority of some shards, but not of the meta group."""
    release = Release(cluster, "part")
    release.install("--set=replicas=5,config.shards=4")
    release.settle(5)
    names = {node["node_id"]: name for name, node in release.members().items()}
    shards = [json.loads(it) for it in release.kvctl("shards", "-o", "json").splitlines()]
    voters = next(it["voter_node_ids"] for it in shards if it["shard"] != 0)
    # kvctl runs in the first pod.
    lost = sorted(names[it] for it in voters)[1:]
    old = [pod for pod in release.pods() if pod.name in lost]
    for pod in old:
        assert pod.process
        pod.process.kill()
    doomed = [f"{kind}{name}" for kind in ("pvc/data-", "pod/") for name in lost]
    run("kubectl", "delete", *doomed, "--wait=false")
    until("the pods are replaced", lambda: len(set(release.pods()) - set(old)) == 5)
    recover = ["shard", "recover", f"--stopped-for-good={','.join(lost)}"]
    until("the nodes count as lost", lambda: has_plan(release, recover))
    assert not any(pod.is_ready for pod in release.pods() if pod.name in lost)
    release.kvctl(*recover, "--accept-loss")
    release.settle(5)
    assert release.copies() == {3}, release.copies()
    release.uninstall()


CASES = [loss_of_a_majority, loss_of_some_shards]
