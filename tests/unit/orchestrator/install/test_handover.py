"""Root lends the service the files that the administrator names, and the service gains nothing else."""

import os
import pwd
from pathlib import Path

import click
import pytest

from nodes.common.errors import CommandError
from orchestrator.install.command_line import CommandLine
from orchestrator.install.handover import Handover, open_named

INPUT = click.Path(exists=True, dir_okay=False)
OUTPUT = click.Path(dir_okay=False)
OUTPUT_DIRECTORY = click.Path(file_okay=False, writable=True)
ADMINISTRATOR = 4242


@pytest.fixture
def service():
    if os.geteuid() != 0:
        pytest.skip("only root can give a file to another user")
    return pwd.getpwnam("nobody")


@pytest.fixture
def home(tmp_path, monkeypatch):
    (home := tmp_path / "home").mkdir(mode=0o700)
    (home / "secret").write_text("secret")
    monkeypatch.chdir(home)
    monkeypatch.setenv("SUDO_UID", str(ADMINISTRATOR))
    return home


@pytest.fixture
def handover(tmp_path, service, home):
    (tmp_path / "stage").mkdir()
    return Handover(tmp_path / "stage", service)


@pytest.fixture
def write(service):
    """Return a function that writes a file as the service would."""

    def write(path, text):
        path.write_text(text)
        os.chown(path, service.pw_uid, -1)

    return write


def test_an_input_is_lent_as_a_copy_whose_changes_never_come_back(handover, home, service, write):
    copy = handover.lend("secret", INPUT)
    handover.release()
    assert (copy.read_text(), copy.stat().st_uid) == ("secret", service.pw_uid)
    write(copy, "changed")
    handover.collect()
    assert (home / "secret").read_text() == "secret"


def test_only_a_named_output_comes_back_and_it_is_the_administrators_alone(handover, home, write):
    copy = handover.lend("keys", OUTPUT)
    handover.lend("unused", OUTPUT)
    write(copy, "keys")
    write(copy.with_name(".bashrc"), "attack")
    handover.collect()
    assert sorted(path.name for path in home.iterdir()) == ["keys", "secret"]
    assert ((home / "keys").stat().st_uid, (home / "keys").stat().st_mode & 0o777) == (ADMINISTRATOR, 0o600)


@pytest.mark.parametrize("attack", ["link", "hard link", "fifo", "linked directory"])
def test_an_output_that_is_not_the_services_own_regular_file_is_refused(handover, home, write, attack):
    (home / "out").mkdir()
    copy = handover.lend("out/secret", OUTPUT)
    if attack == "link":
        copy.symlink_to(home / "secret")
    elif attack == "hard link":
        copy.hardlink_to(home / "secret")
    elif attack == "fifo":
        os.mkfifo(copy)
    else:
        write(home / "secret", "secret")
        copy.parent.rmdir()
        copy.parent.symlink_to(home)
    with pytest.raises(CommandError):
        handover.collect()
    assert not any((home / "out").iterdir())


@pytest.mark.parametrize("kind", [INPUT, OUTPUT, OUTPUT_DIRECTORY])
@pytest.mark.parametrize("name", ["served/link", "shortcut/link"])
def test_a_path_that_the_service_controls_is_left_to_the_service(handover, home, service, kind, name):
    (home / "served").mkdir()
    os.chown(home / "served", service.pw_uid, -1)
    (home / "served/link").symlink_to(home / "secret")
    (home / "shortcut").symlink_to("served")
    assert handover.lend(name, kind) == home / name


def test_root_itself_follows_only_links_that_the_service_cannot_change(home, service):
    (home / "served").mkdir()
    os.chown(home / "served", service.pw_uid, -1)
    (home / "served/keys").write_text("keys")
    (home / "served/link").symlink_to(home)
    (home / "hers").symlink_to("secret")
    for name, text in {"served/keys": "keys", "hers": "secret"}.items():
        with open_named(Path(name), service) as opened:
            (home / "served/keys").unlink(missing_ok=True)
            assert opened.read_text() == text
    for name in ("served/link", "served/link/secret"):
        with pytest.raises(CommandError), open_named(Path(name), service):
            pass


def test_a_link_that_appears_at_an_outputs_name_is_replaced_and_not_followed(handover, home, write):
    write(handover.lend("keys", OUTPUT), "keys")
    (home / "keys").symlink_to("secret")
    handover.collect()
    assert [(home / name).read_text() for name in ("keys", "secret")] == ["keys", "secret"]


def test_an_output_directory_receives_only_documents_and_loses_none(handover, home, write):
    copy = handover.lend("new/payouts", OUTPUT_DIRECTORY)
    (home / "new/payouts/a.csv").write_text("hers")
    for name in ("a.csv", "b.xml", ".profile", "run.sh"):
        write(copy / name, "theirs")
    with pytest.raises(CommandError):
        handover.collect()
    assert {path.name: path.read_text() for path in home.glob("new/payouts/*")} == {
        "a.csv": "hers",
        "b.xml": "theirs",
    }


def test_pipes_are_read_and_written(handover, write):
    (source, feeder), (reader, target) = os.pipe(), os.pipe()
    os.write(feeder, b"in")
    os.close(feeder)
    assert handover.lend(f"/dev/fd/{source}", INPUT).read_text() == "in"
    write(handover.lend(f"/dev/fd/{target}", OUTPUT), "out")
    handover.collect()
    assert os.read(reader, 9) == b"out"
    for descriptor in (source, reader, target):
        os.close(descriptor)


@pytest.mark.parametrize("kind", [INPUT, OUTPUT])
def test_a_named_pipe_of_another_user_is_refused(handover, kind):
    os.mkfifo("pipe")
    os.chown("pipe", ADMINISTRATOR + 1, -1)
    with pytest.raises(CommandError):
        handover.lend("pipe", kind)


def test_the_administrators_named_pipe_receives_nothing_once_it_is_another_users(handover, write):
    os.mkfifo("pipe")
    os.chown("pipe", ADMINISTRATOR, -1)
    write(handover.lend("pipe", OUTPUT), "keys")
    os.chown("pipe", ADMINISTRATOR + 1, -1)
    with os.fdopen(os.open("pipe", os.O_NONBLOCK)) as reader:
        with pytest.raises(CommandError):
            handover.collect()
        assert not reader.read()


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("absent", INPUT),
        (".", INPUT),
        ("absent/keys", OUTPUT),
        ("secret", OUTPUT_DIRECTORY),
        ("new", click.Path()),
    ],
)
def test_an_unusable_path_is_refused_before_the_command_runs(handover, name, kind):
    with pytest.raises(CommandError):
        handover.lend(name, kind)


@pytest.mark.parametrize(
    ("typed", "passed"),
    [
        ("user import a --reason a --links=b", "user import /a --reason a --links=/b"),
        ("audit --bank A A --bank B b -fc", "audit --bank A /A --bank B /b -f/c"),
        ("account deposit-statement a b", "account deposit-statement /a /b"),
        ("certs browser", "certs browser /browser-ca.crt"),
        ("keys save a --help", "keys save a --help"),
        ("keys save a --unknown", "keys save a --unknown"),
    ],
)
def test_exactly_the_paths_in_a_command_line_are_replaced(typed, passed):
    line = CommandLine(typed.split())
    for parameter, _, word in list(line.list_paths()):
        line.replace(parameter, word, f"/{word}")
    assert line.words == passed.split()
