"""Parses the banks and the login providers that cluster.yaml declares."""

import ssl
from collections.abc import Collection, Iterable

from interbank.names import BANK_NAME_RULE, is_address_list, is_bank_name, normalize_bic, normalize_iban
from interbank.v1 import admin_pb2 as pb
from nodes.core.funding import top_up
from nodes.core.funding.sepa import PAIN_VERSIONS, PAYOUTS_PER_RUN, PAYOUTS_PER_RUN_MAX
from nodes.core.users.banks import Bank
from nodes.core.users.providers import (
    DEFAULT_CLAIM,
    DISCOVERY_RULE,
    IDENTIFIER_RULE,
    ISSUER_RULE,
    SCOPE_RULE,
    SCOPES_MAX,
    SECRET_LENGTH_MAX,
    STAFF,
    FreshLogin,
    Provider,
    is_endpoint,
    is_identifier,
    is_issuer,
    is_scope,
    is_secret,
)
from nodes.gateway.fields import check_field, parse_amount, parse_field
from nodes.rpc.errors import invalid_fields


def banks_from_proto(messages: Iterable[pb.DeclaredBank]) -> dict[str, Bank]:
    """Decode the declared banks, and return them by name."""
    banks: dict[str, Bank] = {}
    for each in messages:
        check_field(
            "banks",
            is_bank_name(each.name) and each.name not in banks,
            f"must each have a unique name of {BANK_NAME_RULE}",
        )
        check_field("banks", not each.addresses or is_address_list(each.addresses), "must have valid addresses")
        cap_minor = (
            parse_amount("banks", each.net_debit_cap_minor) if each.HasField("net_debit_cap_minor") else None
        )
        bic = each.bic and parse_field("banks", each.bic[:64], normalize_bic)
        check_field(
            "banks", not bic or all(bank.bic != bic for bank in banks.values()), "must each have a different BIC"
        )
        iban = each.iban and parse_field("banks", each.iban[:64], normalize_iban)
        is_unique = all(bank.iban != iban for bank in banks.values())
        check_field("banks", not iban or is_unique, "must each have a different IBAN")
        try:
            holder = top_up.normalize_line(each.account_holder, top_up.HOLDER_MAX)
            text = top_up.normalize_line(each.top_up_text, top_up.TEXT_MAX)
        except ValueError as error:
            raise invalid_fields(("banks", f"have an account holder or a top-up text that {error}")) from None
        check_field("banks", bool(iban) == bool(holder), "must have both an IBAN and its holder, or neither")
        version = each.pain_version or PAIN_VERSIONS[0]
        check_field(
            "banks", version in PAIN_VERSIONS, f"must have the pain.001 version {' or '.join(PAIN_VERSIONS)}"
        )
        per_run = each.payouts_per_run or PAYOUTS_PER_RUN
        check_field(
            "banks", per_run <= PAYOUTS_PER_RUN_MAX, f"must have at most {PAYOUTS_PER_RUN_MAX:,} payouts per run"
        )
        banks[each.name] = Bank(
            each.name, each.addresses, cap_minor, bic, iban, holder, text, version, per_run, each.reads_memos
        )
    return banks


def providers_from_proto(messages: Iterable[pb.DeclaredProvider], banks: Collection[str]) -> dict[str, Provider]:
    """Decode the OIDC providers, and return them by name. Each belongs to one of the ``banks`` or to `STAFF`."""
    providers: dict[str, Provider] = {}
    for each in messages:
        is_named = each.name in (*banks, STAFF) and each.name not in providers
        check_field(
            "providers",
            is_named,
            f"must each be named after a declared bank or {STAFF}, and no name may be repeated",
        )
        providers[each.name] = provider_from_proto(each)
    return dict(sorted(providers.items()))


def provider_from_proto(message: pb.DeclaredProvider) -> Provider:
    """Decode an OIDC provider. The client secret is validated, but is not included in the result."""
    claim, fresh_login = message.subject_claim or DEFAULT_CLAIM, message.fresh_login or FreshLogin.VERIFIED
    url, scopes = message.discovery_url, tuple(message.scopes)
    checks = (
        ("issuer", is_issuer(message.issuer), ISSUER_RULE),
        ("client_id", is_identifier(message.client_id), f"must be {IDENTIFIER_RULE}"),
        (
            "client_secret",
            is_secret(message.client_secret),
            f"must be at most {SECRET_LENGTH_MAX} printable ASCII characters",
        ),
        (
            "ca",
            not message.ca or _is_bundle(message.ca),
            "must be certificates in PEM format, without a private key",
        ),
        ("discovery_url", not url or is_endpoint(url, message.issuer), DISCOVERY_RULE),
        ("scopes", len(scopes) <= SCOPES_MAX, f"must contain at most {SCOPES_MAX} scopes"),
        ("scopes", all(map(is_scope, scopes)), f"each {SCOPE_RULE}"),
        ("subject_claim", is_identifier(claim), f"must be {IDENTIFIER_RULE}"),
        ("fresh_login", fresh_login in list(FreshLogin), f"must be one of {', '.join(FreshLogin)}"),
    )
    for field, holds, rule in checks:
        check_field(f"providers.{message.name}.{field}", holds, rule)
    return Provider(
        message.name,
        message.issuer,
        message.client_id,
        message.ca,
        has_secret=bool(message.client_secret),
        discovery_url=url,
        scopes=scopes,
        subject_claim=claim,
        assume_verified=message.assume_verified,
        fresh_login=FreshLogin(fresh_login),
        bypass_proxy=message.bypass_proxy,
    )


def _is_bundle(text: str) -> bool:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except ssl.SSLError, TypeError, ValueError:
        return False
    return "PRIVATE KEY" not in text  # it would be in the hash chain for good
