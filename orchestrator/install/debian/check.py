"""Refuses the files of a package that could not run on a server.

Its arguments are the directory of those files, and the required version of Python. A server has only what
DEBIAN/control declares, so the libraries of the build machine count for nothing here.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

type Version = tuple[int, ...]

PROGRAM = "usr/lib/interbank"
_SYSTEM_LIBRARIES = {
    "libc6": r"lib(c|m|dl|pthread|rt|util|resolv)\.so\.\d|ld-linux-.*",
    "libgcc-s1": r"libgcc_s\.so\.1",
    "libstdc++6": r"libstdc\+\+\.so\.6",
}
"""The Debian packages that may provide a library, each with the pattern of its libraries' names."""
_LIBSTDCXX: dict[Version, dict[str, Version]] = {(12,): {"GLIBCXX": (3, 4, 30), "CXXABI": (1, 3, 13)}}
"""The newest symbol versions in each release of libstdc++6. The other packages name theirs after the release."""
_SYSTEM_FILES = {
    "/etc/ssl/certs": "ca-certificates",
    "/etc/ssl/certs/ca-certificates.crt": "ca-certificates",
    "/usr/share/zoneinfo": "tzdata",
}
"""Where a link may leave the package, and the Debian package that provides its target."""
_IMPORT_EVERYTHING = """
import importlib, pathlib, sys, sysconfig
site = pathlib.Path(sysconfig.get_path("purelib"))
for package in "interbank", "nodes", "orchestrator":
    for file in sorted((site / package).rglob("*.py")):
        name = ".".join(file.relative_to(site).with_suffix("").parts).removesuffix(".__init__")
        # These are programs, or need pytest.
        if not name.endswith("__main__") and name != "interbank.testing" and ".examples." not in name:
            module = importlib.import_module(name)
            for attribute in list(vars(module)):
                try:
                    getattr(module, attribute)  # This carries out a lazy import.
                except ModuleNotFoundError as error:
                    if error.name != "gevent":  # The client library uses it only in a program that already does.
                        raise
"""


def find_file_problems(root: Path) -> Iterator[str]:
    """Yield a sentence for each file under ``root`` that needs something which a server may lack."""
    declared = _read_dependencies(root / "DEBIAN/control")
    for path in sorted(root.rglob("*")):
        problems: list[str] = []
        if path.is_symlink():
            problems += _check_link(root, path, declared)
        elif path.is_file():
            content = path.read_bytes()
            if bytes(root) in content:
                problems.append(f"refers to the build directory {root}")
            if content.startswith(b"\x7fELF"):
                problems += _check_binary(root, path, declared)
        yield from (f"/{path.relative_to(root)} {problem}" for problem in problems)


def find_python_problems(root: Path, required: str) -> Iterator[str]:
    """Yield a sentence for each reason why the Python under ``root`` cannot run the program."""

    def run(code: str) -> list[str]:
        command = [str(root / PROGRAM / "bin/python"), "-I", "-B", "-c", code]
        done = subprocess.run(command, env={}, capture_output=True, text=True, check=True)  # noqa: S603
        return done.stdout.splitlines()

    try:
        version, *folders = run("import sys; print('%d.%d' % sys.version_info[:2], *sys.path, sep='\\n')")
        if version != required:
            yield f"its Python is {version}, but the program needs {required}: run `make lock-python`"
            return
        for folder in folders:
            if not Path(folder).is_relative_to(root):
                yield f"its Python imports from {folder}, which is a path of the build machine"
        run(_IMPORT_EVERYTHING)
    except OSError as error:
        yield f"its Python does not start: {error}"
    except subprocess.CalledProcessError as error:
        yield f"its Python cannot import the program, which consists of the files that Git tracks:\n{error.stderr}"


def _read_dependencies(control: Path) -> dict[str, Version]:
    """Return the oldest version that the package accepts of each dependency."""
    (line,) = re.findall(r"^Depends: (.*)", control.read_text(), re.MULTILINE)
    return {name: _parse(oldest) for name, oldest in re.findall(r"([^\s,]+)(?: \(>= ([\d.]+)\))?", line)}


def _parse(version: str) -> Version:
    return tuple(map(int, re.findall(r"\d+", version)))


def _check_link(root: Path, link: Path, declared: Mapping[str, Version]) -> Iterator[str]:
    target = link.readlink()
    is_inside = not target.is_absolute() and link.exists() and link.resolve().is_relative_to(root)
    if not is_inside and _SYSTEM_FILES.get(str(target)) not in declared:
        yield f"is a link to {target}, which neither the package nor its dependencies contain"


def _check_binary(root: Path, path: Path, declared: Mapping[str, Version]) -> Iterator[str]:
    command = ["readelf", "--wide", "--program-headers", "--dynamic", "--version-info", str(path)]
    report = subprocess.check_output(command, env=os.environ | {"LC_ALL": "C"}, text=True)  # noqa: S603
    for loader in re.findall(r"program interpreter: (.*)\]", report):
        if not re.fullmatch(r"/lib(64)?/ld-linux-[^/]*", loader):
            yield f"needs the loader {loader}, which is a path of the build machine"

    folders = [root / PROGRAM / "lib"]  # The interpreter's own search path also serves all that it loads.
    for search_path in re.findall(r"Library r(?:un)?path: \[(.+)\]", report):
        for folder in search_path.split(":"):
            if folder.startswith("$ORIGIN"):
                folders.append(Path(folder.replace("$ORIGIN", str(path.parent))))
            else:
                yield f"looks for libraries in {folder}, which is a path of the build machine"

    needs = report.partition("Version needs section")[2]
    symbols = dict(re.findall(r"File: (\S+).*((?:\n.* Name: .*)*)", needs))
    for library in re.findall(r"Shared library: \[(.+)\]", report):
        if "/" not in library and any((folder / library).exists() for folder in folders):
            continue
        package = next((name for name, names in _SYSTEM_LIBRARIES.items() if re.fullmatch(names, library)), "")
        if package not in declared:
            yield f"needs the library {library}, which the package neither contains nor declares"
            continue
        oldest = declared[package]
        for symbol_version in re.findall(r"Name: (\S+)", symbols.get(library, "")):
            if not _provides(package, oldest, symbol_version):
                yield f"needs {symbol_version}, but the package accepts {package} {'.'.join(map(str, oldest))}"


def _provides(package: str, release: Version, symbol_version: str) -> bool:
    family, _, number = symbol_version.partition("_")
    newest = _LIBSTDCXX[release].get(family, ()) if package == "libstdc++6" else release
    # GCC_12.0.0 belongs to release 12. A name such as GLIBC_PRIVATE promises nothing.
    return number[:1].isdigit() and _parse(number) <= (*newest, 0, 0)


def main(root: Path, required: str) -> None:
    """Exit with 1 after naming every problem, if there is one."""
    if problems := [*find_file_problems(root), *find_python_problems(root, required)]:
        sys.exit("\n- ".join(["error: no package was built, because it could not run on a server:", *problems]))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
