"""The image of the Dockerfile, in a buildah store of its own below ``build/``."""

import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build/containers"
BUILDAH = ("buildah", f"--root={FOLDER}/store", f"--runroot={FOLDER}/run", "--storage-driver=vfs")
CONTAINER = "interbank"

_IMAGE = "localhost/interbank"
_BASE = "localhost/bookworm-python"
_REPLACED_BASE = "python:3.11-slim-bookworm"
_LIMITS = ("--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024")
"""By default buildah raises these limits, which needs CAP_SYS_RESOURCE."""


def build_container() -> None:
    """Build the image, and create `CONTAINER` from it."""
    assert f"\nFROM {_REPLACED_BASE}\n" in (ROOT / "Dockerfile").read_text(), "adapt _build_base to the new FROM"
    FOLDER.mkdir(mode=0o700, parents=True, exist_ok=True)
    _buildah("rm", "--all")  # left by a run that failed
    if subprocess.run([*BUILDAH, "inspect", "--type=image", _BASE], capture_output=True, check=False).returncode:
        _build_base()
    # pip trusts the same authorities as the host, which may be behind a proxy. The image does not keep them.
    options = "--isolation=chroot", "--pull-never", "--volume=/etc/ssl/certs:/etc/ssl/certs:ro", *_LIMITS
    _buildah("build", *options, f"--from={_BASE}", f"--tag={_IMAGE}", ROOT)
    _buildah("from", "--pull-never", *_LIMITS, f"--name={CONTAINER}", _IMAGE)


def remove_container() -> None:
    """Remove the container and its image. The base image is kept for the next run."""
    _buildah("rm", CONTAINER)
    _buildah("rmi", _IMAGE)


def _build_base() -> None:
    """Make a substitute for the Dockerfile's base image: Debian 12 with Debian's Python 3.11."""
    tree, downloads = FOLDER / "base", FOLDER / "downloads"
    downloads.mkdir(exist_ok=True)
    shutil.rmtree(tree, ignore_errors=True)
    options = "--variant=minbase", "--include=python3,python3-pip,python-is-python3", f"--cache-dir={downloads}"
    # In a mount namespace, so that an interrupted debootstrap leaves nothing mounted in the tree.
    subprocess.run(["unshare", "--mount", "debootstrap", *options, "bookworm", tree], check=True)
    (tree / "usr/lib/python3.11/EXTERNALLY-MANAGED").unlink()  # the official image lets pip install, too
    for unused in ("var/cache/apt", "var/lib/apt/lists", "usr/share/doc", "usr/share/man", "usr/share/locale"):
        shutil.rmtree(tree / unused)
    _buildah("from", "--name=base", "scratch")
    _buildah("copy", "--quiet", "base", tree, "/")
    _buildah("commit", "--quiet", "--rm", "base", _BASE)
    shutil.rmtree(tree)


def _buildah(*arguments: str | Path) -> None:
    subprocess.run([*BUILDAH, *arguments], check=True)
