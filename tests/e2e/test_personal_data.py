"""The files of a real cluster contain the personal data that docs/reference/personal-data.md lists."""

import shutil

import pytest

from tests.support.pages import Visitor
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def test_personal_data_is_only_where_the_reference_says_and_a_display_name_can_be_erased(tmp_path):
    def places_of(text):
        files = (path for path in folder.rglob("*") if path.is_file() and text.encode() in path.read_bytes())
        paths = (path.relative_to(folder) for path in files)
        return {path.stem if path.parts[0] == "state" else path.parts[0] for path in paths}

    def read_names():
        users = cluster.report("user", "ls")["users"]
        return {user["display_name"] for user in users if user["name"] in ("bob", "m2", "m48213")} - {""}

    folder, members = tmp_path / "payments", tmp_path / "members.csv"
    folder.mkdir()
    members.write_text("name,bank,display_name,email\nm48213,HDFC,Anna Quillfeather,anna@campus.example\n")
    with RunningCluster(folder, is_web=True, has_sbi=False) as cluster:
        cluster.run("up")
        cluster.run("user", "import", str(members), "--links", str(tmp_path / "links.csv"))
        accounts = "--account", "HDFC", "--account", "ICICI"
        cluster.run("user", "add", "m2", "--invite", "--display-name", "Ben Quillfeather", *accounts)
        operator = Visitor(cluster.console_url)
        operator.get("/login").form(user="dave", password="dave123").submit()
        form = operator.get("/users/bob", verb="display-name").form("/users/bob", display_name="Bob Stayswell")
        assert form.submit(reason="passport seen", operator_password="dave123").status == 200
        with cluster.client("alice") as alice:
            alice.pay("alice@ICICI", "m48213@HDFC", "1", "INR", memo="for the dentist")
        assert operator.get("/users", q="anna@campus").texts("tbody th") == ["m48213"]
        cluster.run("account", "close", "m2@HDFC", "--reason", "moved")
        assert read_names() == {"Anna Quillfeather", "Ben Quillfeather", "Bob Stayswell"}
        cluster.run("backup")
        [earlier] = (path.parent for path in folder.glob("backups/*/backup.json"))
        for name in ("Anna Q", "Quillfeather", "Stayswell", "anna@campus"):
            assert places_of(name) == {"gateway", "commit-log", "backups"}

        cluster.run("user", "disable", "m48213")
        assert "Anna Quillfeather" in read_names()
        cluster.run("user", "set", "m48213", "--no-display-name")
        cluster.run("account", "close", "m2@ICICI", "--reason", "has left")
        assert places_of("Quillfeather") == places_of("anna@campus") == {"commit-log", "backups"}
        cluster.run("backup")
        cluster.run("down")
        shutil.rmtree(earlier)
        shutil.rmtree(folder / "commit-log" / "gateway")
        cluster.run("up")
        assert read_names() == {"Bob Stayswell"}
    assert places_of("Quillfeather") == places_of("anna@campus") == set()
    assert places_of("Stayswell") == {"gateway", "commit-log", "backups"}
    assert places_of("passport seen") == {"gateway", "commit-log", "backups", "logs"}
    assert places_of("m48213") >= {"gateway", "HDFC", "commit-log", "backups", "logs"}
    assert places_of("for the dentist") == {"gateway", "commit-log", "backups"}
