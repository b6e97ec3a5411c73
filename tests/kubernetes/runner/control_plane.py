"""Starts etcd, kube-apiserver, kube-controller-manager and kube-scheduler."""

import json
import os
import secrets
import subprocess
from pathlib import Path

from .client import SERVER, Client
from .network import GATEWAY, SERVICES
from .support import STATE, run, until

HOSTS = {f"host-{zone}{n}": zone for zone in "abc" for n in (1, 2)}
CONTROLLERS = (
    "statefulset,job,endpointslice,disruption,garbagecollector,serviceaccount,"
    "persistentvolume-binder,pvc-protection"
)


def start(logs: Path) -> Client:
    def daemon(command: str) -> None:
        words = command.split()
        with (logs / f"{words[0]}.log").open("w") as log:
            subprocess.Popen(words, cwd=STATE, stdout=log, stderr=log)

    token = secrets.token_hex()
    (STATE / "tokens").write_text(f"{token},admin,1,system:masters\n")
    run(
        *"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kubernetes".split(),
        *f"-addext subjectAltName=IP:127.0.0.1 -keyout {STATE}/key -out {STATE}/crt".split(),
    )
    write_kubeconfig(token)
    daemon("etcd")
    daemon(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1
        --advertise-address={GATEWAY} --endpoint-reconciler-type=none --token-auth-file=tokens
        --tls-cert-file=crt --tls-private-key-file=key --service-cluster-ip-range={SERVICES}
        --service-account-issuer=test --service-account-key-file=key
        --service-account-signing-key-file=key --disable-admission-plugins=TaintNodesByCondition
        --feature-gates=PodTopologyLabelsAdmission=true""")
    api = Client(token, STATE / "crt")
    until("the API server is ready", api.is_ready)
    common = "--kubeconfig=kubeconfig --secure-port=0 --leader-elect=false"
    daemon(f"kube-controller-manager {common} --controllers={CONTROLLERS}")
    # The scheduler can retry a pod before its cache shows the claim as bound (kubernetes#73305).
    # By default, the next attempt comes after five minutes, which is also Helm's timeout.
    daemon(f"kube-scheduler {common} --pod-max-in-unschedulable-pods-duration=5s")
    for host, zone in HOSTS.items():
        labels = {"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": host}
        metadata = {"name": host, "labels": labels}
        status = {"capacity": {"cpu": "8", "memory": "32Gi", "pods": "110"}}
        api.send("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
    until("the controllers run", lambda: api.get("serviceaccounts/default"))
    run("kubectl", "label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted")
    return api


def write_kubeconfig(token: str) -> None:
    cluster = {"server": f"https://{SERVER}", "certificate-authority": f"{STATE}/crt"}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path = STATE / "kubeconfig"
    path.touch(0o600)
    path.write_text(json.dumps(config))
    os.environ.update(KUBECONFIG=str(path), HOME=str(STATE))
