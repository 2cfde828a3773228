"""`make deb` refuses a package that could not run on a server, and names the cause."""

import subprocess
import sys
import sysconfig
import venv

import pytest

from orchestrator.install.debian.check import PROGRAM, find_file_problems, find_python_problems, main
from tests.support.running_cluster import ROOT
from tests.support.tools import require_programs

VERSION = sysconfig.get_python_version()


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root" / PROGRAM / "lib").mkdir(parents=True)
    (tmp_path / "root/DEBIAN").mkdir()
    (ROOT / "orchestrator/install/debian/control").copy_into(tmp_path / "root/DEBIAN")
    return tmp_path / "root"


def link_against(root, library, symbol_version, *options):
    """Put a module into the package that needs a version of a library, which is built outside the package."""
    require_programs("cc", "readelf")
    (root.parent / "versions").write_text(f"{symbol_version} {{ global: f; }};")
    for source, words in (
        ("void f(void) {}", ["-o", library, f"-Wl,-soname,{library},--version-script=versions"]),
        ("void f(void); void g(void) { f(); }", ["-o", root / PROGRAM / "module.so", "-xnone", library, *options]),
    ):
        command = ["cc", "-shared", "-fPIC", "-nostdlib", "-xc", "-", *words]
        subprocess.run(command, input=source, text=True, cwd=root.parent, check=True)


def assert_names(problems, culprit):
    assert [culprit in problem for problem in problems] == ([True] if culprit else [])


@pytest.mark.parametrize(
    ("library", "symbol_version", "culprit"),
    [
        ("libc.so.6", "GLIBC_2.36", ""),
        ("libc.so.6", "GLIBC_2.4", ""),
        ("libc.so.6", "GLIBC_2.38", "GLIBC_2.38"),
        ("libm.so.6", "GLIBC_2.38", "GLIBC_2.38"),
        ("libc.so.6", "GLIBC_PRIVATE", "GLIBC_PRIVATE"),
        ("libgcc_s.so.1", "GCC_12.0.0", ""),
        ("libgcc_s.so.1", "GCC_13.0.0", "GCC_13.0.0"),
        ("libstdc++.so.6", "GLIBCXX_3.4.30", ""),
        ("libstdc++.so.6", "GLIBCXX_3.4.32", "GLIBCXX_3.4.32"),
        ("libstdc++.so.6", "CXXABI_1.3.15", "CXXABI_1.3.15"),
        ("libssl.so.3", "OPENSSL_3.0.0", "libssl.so.3"),
    ],
)
def test_a_file_may_need_only_what_the_package_declares(root, library, symbol_version, culprit):
    link_against(root, library, symbol_version)
    assert_names(find_file_problems(root), culprit)


@pytest.mark.parametrize(
    ("search_path", "culprit"), [("$ORIGIN/libs", ""), ("$ORIGIN/libs:/opt/mine", "/opt/mine")]
)
def test_a_bundled_library_is_found_only_through_a_relative_path(root, search_path, culprit):
    link_against(root, "libours.so", "OURS_1", f"-Wl,-rpath,{search_path}")
    (root / PROGRAM / "libs").mkdir()
    (root.parent / "libours.so").move_into(root / PROGRAM / "libs")
    assert_names(find_file_problems(root), culprit)


@pytest.mark.parametrize(
    ("target", "is_refused"),
    [("lib", False), ("/etc/ssl/certs", False), ("missing", True), ("/bin/sh", True), ("../../../..", True)],
)
def test_a_link_leads_into_the_package_or_into_a_dependency(root, target, is_refused):
    (root / PROGRAM / "link").symlink_to(target)
    assert_names(find_file_problems(root), target if is_refused else "")


def test_no_file_names_the_build_directory(root):
    (root / PROGRAM / "script").write_text(f"#!{root}/{PROGRAM}/bin/python")
    assert_names(find_file_problems(root), f"/{PROGRAM}/script")


def test_a_python_of_another_version_or_of_the_build_machine_is_refused(root):
    venv.create(root / PROGRAM, symlinks=True)
    assert_names(find_python_problems(root, "3.99"), "3.99")
    assert any(sys.base_prefix in problem for problem in find_python_problems(root, VERSION))


def test_a_module_that_only_a_lazy_import_needs_must_not_be_missing(root):
    venv.create(root / PROGRAM, symlinks=True)
    (site,) = root.glob(f"{PROGRAM}/lib/*/site-packages")
    (site / "nodes").mkdir()
    (site / "nodes/__init__.py").write_text("lazy import untracked")
    assert any("untracked" in problem for problem in find_python_problems(root, VERSION))


def test_the_build_fails_without_a_python(root):
    with pytest.raises(SystemExit, match="bin/python"):
        main(root, VERSION)
