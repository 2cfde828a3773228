"""The URL of a database never carries a password."""

import pytest

from nodes.common.location import parse_postgres_url


@pytest.mark.parametrize(
    "rest", ["me:S3CRET@db/x", "me:S3/CRET@db/x", "me:S3@CRET@db/x", "db/x?password=S3CRET&user=me@srv/x"]
)
def test_a_password_is_refused_without_being_repeated(rest):
    with pytest.raises(ValueError, match="must not contain the password") as refusal:
        parse_postgres_url(f"postgresql://{rest}")
    assert "S3" not in str(refusal.value)


@pytest.mark.parametrize(
    "rest", ["me@db:1/x?sslrootcert=/home/me@corp/ca.crt", "me@a:1,[::1]:2/x", "/x?host=/run"]
)
def test_other_colons_and_at_signs_are_accepted(rest):
    assert parse_postgres_url(f"postgresql://{rest}")
