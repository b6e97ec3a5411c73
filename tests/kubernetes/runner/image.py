"""The equivalent of the image of deploy/Dockerfile."""

import re
import shutil
import subprocess
from pathlib import Path

from .dns import RESOLV_CONF
from .support import STATE

ROOT = STATE / "image"
REPOSITORY = "quorate"
ENV = {"PATH": "/usr/local/bin", "QUORATE_DATA_DIR": "/data", "HOME": "/data"}
ENTRYPOINT = ["/usr/local/bin/kvnode"]


def build(binaries: Path) -> None:
    for directory in ("usr/local/bin", "etc", "proc", "dev"):
        (ROOT / directory).mkdir(parents=True)
    (ROOT / "etc/resolv.conf").write_text(RESOLV_CONF)
    for device in ("null", "random", "urandom"):
        (ROOT / "dev" / device).touch()
    for binary in (binaries / "kvnode", binaries / "kvctl"):
        shutil.copy(binary, ROOT / "usr/local/bin")
        # Unlike the image's binaries, a development build needs libraries.
        linked = subprocess.run(["ldd", binary], capture_output=True, text=True).stdout
        for library in re.findall(r"\s/(\S+) \(", linked):
            (ROOT / library).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(f"/{library}", ROOT / library)
