import socket
from pathlib import Path
from uuid import UUID

import pytest

from interbank.names import (
    Identity,
    PeerKind,
    fold_node,
    is_address,
    is_bank_name,
    is_cluster_name,
    is_user_name,
    normalize_account,
    normalize_bank,
    normalize_iban,
    normalize_user,
    parse_identity,
    payment_id_from_key,
    split_account,
)

CLUSTER = "payments.local"
IDENTITIES = [
    (Identity(CLUSTER, PeerKind.GATEWAY), "gateway", "gateway.payments.local"),
    (Identity(CLUSTER, PeerKind.BANK, "HDFC"), "bank/HDFC", "hdfc.bank.payments.local"),
    (Identity(CLUSTER, PeerKind.CLIENT, "shell"), "client/shell", "shell.client.payments.local"),
    (Identity(CLUSTER, PeerKind.OPERATOR), "operator", "operator.payments.local"),
]


@pytest.mark.parametrize(("identity", "path", "tls_name"), IDENTITIES)
def test_an_identity_parses_back_from_its_uri(identity, path, tls_name):
    assert identity.uri == f"spiffe://payments.local/{path}"
    assert identity.tls_name == tls_name
    assert parse_identity(identity.uri) == identity


@pytest.mark.parametrize(
    "uri",
    [
        "",
        "https://payments.local/gateway",
        "spiffe://payments.local",
        "spiffe://payments.local/",
        "spiffe://payments.local/gateway/",
        "spiffe://payments.local/gateway/x",
        "spiffe://payments.local/bank",
        "spiffe://payments.local/bank/",
        "spiffe://payments.local/bank/hdfc",
        "spiffe://payments.local/bank/HDFC/x",
        "spiffe://payments.local/bank/../gateway",
        "spiffe://payments.local/bank/%2e%2e",
        "spiffe://payments.local/bank/HDFC\n",
        "spiffe://PAYMENTS.local/gateway",
        "spiffe:///gateway",
        "spiffe://payments.local/admin",
    ],
)
def test_any_other_uri_is_not_an_identity(uri):
    with pytest.raises(ValueError, match="not a SPIFFE ID"):
        parse_identity(uri)


@pytest.mark.parametrize(
    ("normalize", "text", "name"),
    [
        (normalize_user, "9000000001", "9000000001"),
        (normalize_user, "Bob.Kumar", "bob.kumar"),
        (normalize_user, "CZ6508000000192000145399", "cz6508000000192000145399"),
        (normalize_bank, "kotak-811", "KOTAK-811"),
        (normalize_bank, "811", "811"),
        (normalize_bank, "No", "NO"),
        (fold_node, "hdfc", "HDFC"),
        (fold_node, "Gateway", "gateway"),
        (normalize_account, "Bob@hdfc", "bob@HDFC"),
    ],
)
def test_case_is_folded(normalize, text, name):
    assert normalize(text) == name


@pytest.mark.parametrize(
    "text", ["../x", "a.b", "", "A" * 33, "HDFÇ", "-A", "A-", "A->B", "HD FC", "HDFC\n", "sb\u0131", "\u017fbi"]
)
def test_invalid_bank_names_are_rejected(text):
    with pytest.raises(ValueError, match="is not a valid name for a bank"):
        normalize_bank(text)


@pytest.mark.parametrize("text", ["gateway", "Shell", "CLIENT", "OUTBOX", "AUDIT", "SUPERVISOR"])
def test_a_bank_cannot_have_the_name_of_another_file_in_any_case(text):
    assert not is_bank_name(text.upper())
    with pytest.raises(ValueError, match="is reserved"):
        normalize_bank(text)


@pytest.mark.parametrize(
    "text", ["", "a" * 65, "al ice", "álice", "a\0", "a\n", "-a", ".a", "a.", "a..b", "a/b", "a@B", "\u212aim"]
)
def test_invalid_user_names_are_rejected(text):
    with pytest.raises(ValueError, match="is not a valid name for a user"):
        normalize_user(text)


def test_only_the_canonical_form_is_a_name():
    assert not is_user_name("Alice")
    assert not is_bank_name("hdfc")


@pytest.mark.parametrize(
    "text",
    ["alice", "alice@", "@HDFC", "@paid-in/INR@HDFC", "alice@sb\u0131", "alice@HDFC@ICICI", "\u212a@SBI", ""],
)
def test_an_account_is_a_user_at_a_bank(text):
    assert split_account(text) is None
    assert split_account("alice@HDFC") == ("alice", "HDFC")


@pytest.mark.parametrize("text", ["", "-a", "a..b", "a_b", "a" * 101, "A.b"])
def test_cluster_names_are_lowercase_dns_names(text):
    assert not is_cluster_name(text)
    assert is_cluster_name("payments.local")


@pytest.mark.parametrize(
    "text", ["", "localhost", "localhost:", ":1", "localhost:0", "localhost:65536", "a b:1", "x:1\n", "dns:///x:1"]
)
def test_addresses_are_host_and_port(text):
    assert not is_address(text)
    for good in ("localhost:50052", "127.0.0.1:1", "[::1]:65535", "bank-1.example:443", f"{'a' * 63}.b:1"):
        assert is_address(good)


@pytest.mark.parametrize(
    "host", ["my_bank", "_x.example", "Pay.Example.ORG.", "bücher.example", "[fe80::1%eth0]", "[::ffff:127.0.0.1]"]
)
def test_every_host_that_a_resolver_may_know_is_accepted(host):
    assert is_address(f"{host}:1")


@pytest.mark.parametrize("host", ["::1", "[:::]", "[1.2.3.4]", ".", "a..", "a/b", "a%41", "a@b"])
def test_a_malformed_host_is_rejected(host):
    assert not is_address(f"{host}:1")


@pytest.mark.parametrize("host", ["bank..example", "a" * 64])
def test_a_host_name_that_cannot_be_encoded_for_dns_is_rejected(host):
    with pytest.raises(UnicodeError):
        socket.getaddrinfo(host, 1)
    assert not is_address(f"{host}:1")


AN_ID = "01890a5d-ac96-774b-bcce-b302099a8057"


@pytest.mark.parametrize("key", [AN_ID, AN_ID.upper(), UUID(AN_ID)])
def test_a_uuid_is_its_own_payment_id(key):
    assert payment_id_from_key(key) == AN_ID


def test_different_texts_are_different_payments():
    keys = ["order-1", "Order-1", "order-1 ", "ऑर्डर-1", "x" * 10_000, AN_ID.replace("-", ""), AN_ID]
    assert len({payment_id_from_key(key) for key in keys}) == len(keys)


@pytest.mark.parametrize("document", ["docs/how-to/clients.md", "proto/interbank/v1/payment.proto"])
def test_the_documented_test_vector_holds(document):
    text = (Path(__file__).parents[3] / document).read_text()
    assert payment_id_from_key("order-1042") == "9e1970a5-96dd-5123-ab9a-fe3c629d306e"
    assert payment_id_from_key("order-1042") in text


@pytest.mark.parametrize("key", ["", "  ", UUID(int=0), 1042, b"order", None, "\ud800"])
def test_what_cannot_name_a_payment_is_not_a_key(key):
    with pytest.raises(ValueError, match=r"idempotency key|surrogates"):
        payment_id_from_key(key)


@pytest.mark.parametrize(
    "text",
    [
        "IBAN: DE89 3704 0044 0532 0130 00",
        "iban de89-3704-0044-0532-0130-00",
        "IBAN-Nr.:\u00a0DE89.3704.0044.0532.0130.00",
        "\u202aDE89\u200b3704\u20110044/0532_0130\u00b700\u202c,",
    ],
)
def test_a_pasted_iban_may_have_a_label_and_any_marks_between_its_groups(text):
    assert normalize_iban(text) == "DE89370400440532013000"
    with pytest.raises(ValueError, match="check digits"):
        normalize_iban(text.replace("0532", "0523"))
