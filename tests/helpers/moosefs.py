"""Run a command beside a real MooseFS, like RunPod's volumes. It needs root, /dev/fuse and Debian's packages.

    python tests/helpers/moosefs.py sh -c 'df $VOLUME'

The servers, the mount and the command have network, mount and process namespaces of their own, so nothing can
reach them, and nothing outlasts the command. It finds the volume in $VOLUME.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PROGRAMS = ("mfsmaster", "mfschunkserver", "mfsmount", "unshare", "ip")
_HOST = "10.99.0.1"  # A chunk server refuses a master on 127.0.0.1.
_INSIDE = "--inside"


def is_available() -> bool:
    return os.geteuid() == 0 and Path("/dev/fuse").exists() and all(map(shutil.which, PROGRAMS))


def is_inside() -> bool:
    """Return whether this process is such a command, and may therefore change its network."""
    return os.getppid() == 1 and _INSIDE in Path("/proc/1/cmdline").read_text().split("\0")


def _mount(top: Path) -> Path:
    def run(*words: object) -> None:
        subprocess.run(list(map(str, words)), check=True, capture_output=True, timeout=60)

    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{_HOST}/32", "dev", "lo")
    for folder in "chunks", "volume":
        (top / folder).mkdir()
    (top / "metadata.mfs").write_text("MFSM NEW")
    (top / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n")
    (top / "disks").write_text(f"{top}/chunks\n")
    (top / "settings").write_text(
        f"WORKING_USER = root\nWORKING_GROUP = root\nNICE_LEVEL = 0\nDATA_PATH = {top}\n"
        f"MASTER_HOST = {_HOST}\nEXPORTS_FILENAME = {top}/exports\nHDD_CONF_FILENAME = {top}/disks\n"
        # By default, deleted files stay on the server's disk for many minutes.
        "CHUNKS_LOOP_MIN_TIME = 60\nCHUNKS_SOFT_DEL_LIMIT = 500\nCHUNKS_HARD_DEL_LIMIT = 1000\n"
    )
    run("mfsmaster", "-c", top / "settings", "start")
    run("mfschunkserver", "-c", top / "settings", "start")
    run("mfsmount", top / "volume", "-H", _HOST, "-o", "mfsnice=0")
    run("mfssettrashtime", 0, top / "volume")
    for _ in range(600):
        if shutil.disk_usage(top / "volume").free:
            return top / "volume"
        time.sleep(0.1)
    raise TimeoutError("the chunk server has not registered")


def main(words: list[str]) -> int:
    if words[0] == _INSIDE:
        return subprocess.call(words[2:], env=os.environ | {"VOLUME": str(_mount(Path(words[1])))})
    with tempfile.TemporaryDirectory(prefix="moosefs-") as top:
        isolated = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        return subprocess.call([*isolated, sys.executable, __file__, _INSIDE, top, *words])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
