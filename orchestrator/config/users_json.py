"""The schema and validation of users.json: every user's role, password hash, opening balances and limits.

The file is only an input to the gateway's registry (`nodes.core.users.user_plan`)::

    {"users": [{"name": "alice", "role": "customer",
                "password_hash": "$argon2id$v=19$m=19456,t=2,p=1$<salt>$<hash>",
                "accounts": {"HDFC": "5,000.00"}, "disabled": false,
                "ibans": {"HDFC": "DE89370400440532013000"},
                "limits": {"per_payment": "1,000.00", "per_day": "5,000.00"},
                "merchant": {"name": "Alice's Books", "origins": ["https://books.example"]}}]}

An error message names the user and a path such as ``users[2].role``, and never contains a password hash.
The docstrings of the models and their fields are Markdown, from which the reference for users.json is generated.
"""

import json
import re
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, cast

from pydantic import AfterValidator, BaseModel, ConfigDict, PlainValidator, ValidationError, ValidationInfo
from pydantic_core import ErrorDetails

from interbank.money import parse_amount
from interbank.names import USER_NAME_RULE, fold_user, is_user_name, normalize_bank, normalize_iban, normalize_user
from interbank.text_files import decode_file
from nodes.common.errors import ConfigError, ConfigIssue
from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.merchants import parse_merchant, validate_merchant_name, validate_origin
from nodes.core.users.registry import Merchant
from nodes.security.passwords import validate_password_hash

USERS_MAX = 200_000
USERS_BYTES_MAX = 100_000_000
"""A user with a password's hash and an account needs about 300 bytes."""

_IMPORT_ADVICE = "add further users with `cluster user import`"
_VALUE_SHOWN_MAX = 64
"""The longest value that an error may quote. A password hash in the wrong field is longer, so it stays hidden."""
_KEY_SHOWN_MAX = 30
_PLAIN_KEY = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_-]{{0,{_KEY_SHOWN_MAX}}}")
_DUPLICATE = sentinel("_DUPLICATE")
"""Replaces the value of a duplicate key. No field accepts it, so validation reports the key with its path."""
_MESSAGES = {
    "missing": "is missing",
    "model_type": "must be an object",
    "dict_type": 'must be an object like {"HDFC": "5,000.00"}',
    "list_type": "must be a list of users",
    "string_type": "must be a string in quotes",
    "bool_type": "must be true or false",
    "literal_error": "must be customer, operator or auditor",
}
"""The message for each type of pydantic error. Pydantic's own messages describe Python types, not JSON."""


def read_users_file(path: Path) -> str:
    """Return the text of a users file. Raises `ConfigError` if the file cannot be read or decoded."""
    try:
        if path.stat().st_size > USERS_BYTES_MAX:
            raise ConfigError(f"{path}: is larger than {USERS_BYTES_MAX // 10**6} MB; {_IMPORT_ADVICE}")
        return decode_file(path.read_bytes())
    except FileNotFoundError as error:
        raise ConfigError(
            f"{path}: is missing: restore the file (every backup contains a copy),"
            " or correct `users` in cluster.yaml"
        ) from error
    except UnicodeError as error:
        raise ConfigError(f"{path}: {error}") from error
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error


class _Context(NamedTuple):
    """What the validators need to know about the cluster."""

    currency: str
    is_sandbox: bool


def parse_users(
    text: str, currency: str, *, file: object = "users.json", is_sandbox: bool = False
) -> tuple[DeclaredUser, ...]:
    """Parse the text of a users file whose amounts are in ``currency``, and return its users.

    Raises `ConfigError` with every mistake in the text. ``file`` is the name that the messages show.
    """
    rows = _parse_rows(text, file)
    if len(rows) > USERS_MAX:
        message = f"has {len(rows):,} users, and the limit is {USERS_MAX:,}; {_IMPORT_ADVICE}"
        raise ConfigError.from_issues(file, [ConfigIssue("users", message)])
    issues: list[ConfigIssue] = []
    first_index: dict[str, int] = {}
    iban_owners: dict[str, str] = {}
    users: list[DeclaredUser] = []
    for index, row in enumerate(rows):
        try:
            user = UserSchema.model_validate(row, context=_Context(currency, is_sandbox)).to_user()
        except ValidationError as error:
            issues += [
                _to_issue(each, UserSchema, "users", index, suffix=_name_user(row)) for each in error.errors()
            ]
        else:
            users.append(user)
            if (first := first_index.setdefault(user.name, index)) != index:
                message = f'"{user.name}" is already the name of users[{first}]; case is ignored'
                issues.append(ConfigIssue(f"users[{index}].name", message))
            for bank, iban in user.ibans.items():
                if (owner := iban_owners.setdefault(iban, f"{user.name}@{bank}")) != f"{user.name}@{bank}":
                    message = f"is already the IBAN of {owner}{_name_user(row)}"
                    issues.append(ConfigIssue(f"users[{index}].ibans.{bank}", message))
    if issues:
        raise ConfigError.from_issues(file, issues)
    return tuple(users)


def _name_user(row: object) -> str:
    name = row.get("name") if isinstance(row, dict) else None
    return f" (user {name})" if isinstance(name, str) and is_user_name(fold_user(name)) else ""


# The schema


def _validate_user_name(name: str) -> str:
    if len(name) > _VALUE_SHOWN_MAX:
        raise ValueError(f"must be {USER_NAME_RULE}")
    return normalize_user(name)


def _validate_bank_names[Value](accounts: dict[str, Value]) -> dict[str, Value]:
    spellings: dict[str, str] = {}
    for name in accounts:
        if (first := spellings.setdefault(normalize_bank(name[:_VALUE_SHOWN_MAX]), name)) != name:
            raise ValueError(f"{first} and {name} are the same bank; remove one of the two")
    return {bank: accounts[name] for bank, name in spellings.items()}


def _validate_iban(iban: str) -> str:
    if len(iban) > _VALUE_SHOWN_MAX:
        raise ValueError("is too long for an IBAN")
    return normalize_iban(iban)


def _validate_iban_banks(ibans: dict[str, str], info: ValidationInfo) -> dict[str, str]:
    ibans = _validate_bank_names(ibans)
    if lacking := sorted(ibans.keys() - info.data.get("accounts", ibans).keys()):
        raise ValueError(f"the user has no account at {lacking[0]}; add the account, or remove the IBAN")
    return ibans


def _validate_amount(amount: object, info: ValidationInfo) -> int:
    """Return minor units of the cluster's currency."""
    if type(amount) is int:
        amount = Decimal(amount)
    if not isinstance(amount, str | Decimal) or len(str(amount)) > _VALUE_SHOWN_MAX:
        raise ValueError('must be an amount, such as "5,000.00" or 5000')
    return parse_amount(amount, cast(_Context, info.context).currency)


_Amount = Annotated[int, PlainValidator(_validate_amount)]
_Limit = Annotated[int | None, PlainValidator(_validate_amount)]
_Iban = Annotated[str, AfterValidator(_validate_iban)]


def _validate_origin(origin: str, info: ValidationInfo) -> str:
    return validate_origin(origin, is_sandbox=cast(_Context, info.context).is_sandbox)


class _Schema(BaseModel):
    # Some programs import this module and read no users, so the validators are built on first use.
    model_config = ConfigDict(strict=True, extra="forbid", hide_input_in_errors=True, defer_build=True)


class FileSchema(_Schema):
    """The top level of users.json, which declares users and their accounts.

    The file is only an input: users live in the gateway's database, and no command writes them back. `cluster up`
    adds the users and accounts that the gateway has never had. `cluster apply` shows how the other users differ,
    asks, and then writes what the file declares. Deleting a key that has been applied clears its value. If the
    file is invalid, nothing changes.
    """

    users: list[object]
    """The list of users, with one JSON object for each user. If you remove a user from the list,
    `cluster apply` disables that user. Users who were never in the file are not affected. This key is required,
    but the list may be empty.
    """


class _LimitsSchema(_Schema):
    """The limits on how much a user can pay, across all of the user's accounts.

    A payment that would exceed a limit is declined with the reason `user_limit_exceeded`. An amount that equals
    the limit is allowed.
    """

    per_payment: _Limit = None
    """The maximum amount of a single payment or authorization by this user. Write an amount of zero or more in the
    cluster's currency, as a string such as `"1,000.00"` or as a number. By default, `default_limits` in
    cluster.yaml applies.
    """
    per_day: _Limit = None
    """The maximum total that this user can pay in one calendar day, from all accounts together. Open
    authorizations count towards the total. The day ends at midnight in the `time_zone` of cluster.yaml. Write an
    amount of zero or more in the cluster's currency, as a string such as `"5,000.00"` or as a number. By default,
    `default_limits` in cluster.yaml applies.
    """


class _MerchantSchema(_Schema):
    """The public details of a merchant, which is a customer who can request payments from other users.

    When the file is applied, these details count as one field. If you edit one key, all are set, and they
    replace any values that a command has set.
    """

    name: Annotated[str, AfterValidator(validate_merchant_name)]
    """The name of the merchant as payers see it, such as `"Example Shop"`. A new name must differ from every
    other merchant's name in more than case, spacing, punctuation, accents or look-alike letters.
    This key is required.

    The name is one line of up to 64 Unicode code points in any script, with single spaces between words. It must
    not contain control, bidirectional or invisible characters. A zero-width joiner or non-joiner is accepted where
    it changes the shape of the letters, as in Marathi, Sinhala or Persian. Specifically, it is accepted where the
    [IDNA rules](https://www.rfc-editor.org/rfc/rfc5892#appendix-A) allow it, and before a virama in Bengali,
    Kannada and Sinhala.
    """
    origins: list[Annotated[str, AfterValidator(_validate_origin)]] = []
    """The websites to which the approval page may send a payer back, as a list of up to 16 origins, such as
    `["https://shop.example"]`. The default is `[]`.

    Write each origin as a browser serializes it: in lower case, with the host in ASCII (punycode), and without a
    default port, a path, a final slash, a user name or a wildcard. The scheme must be `https`, except that `http`
    is accepted for `localhost`, its subdomains and loopback addresses.
    """
    cashier: bool = False
    """If `true`, the merchant is a cashier. A cashier's wallet has a cash desk, and her balance is a float, which
    is not paid out with the stalls' takings. The default is `false`.
    """
    float_size: _Amount = 0
    """The size of a cashier's float, such as `"500.00"`. The cash in her drawer is this size minus her balance.
    Editing it moves no money. Without this key, she keeps her present size, which at first is her opening balance,
    or else her first deposit.
    """


def _validate_merchant(merchant: _MerchantSchema, info: ValidationInfo) -> _MerchantSchema:
    if info.data.get("role", "customer") != "customer":
        raise ValueError("only a customer can be a merchant; remove this key, or change the role")
    parse_merchant(
        merchant.name,
        merchant.origins,
        is_cashier=merchant.cashier,
        float_minor=merchant.float_size,
        is_sandbox=cast(_Context, info.context).is_sandbox,
    )
    return merchant


class UserSchema(_Schema):
    """One user in users.json."""

    name: Annotated[str, AfterValidator(_validate_user_name)]
    """The name with which the user logs in, such as `"bob.kumar"` or `"9000000001"`. It consists of 1 to 64
    letters (a to z), digits, underscores, hyphens and dots, and starts with a letter or a digit. A dot cannot be
    last or follow another dot. Names are case-insensitive and must be unique. This key is required.

    A name is permanent. If you change it, you create a new user, whose accounts are opened with their opening
    balances. `cluster apply` disables the old user, who keeps the old accounts.
    """
    role: Literal["customer", "operator", "auditor"]
    """What the user is allowed to do. A `"customer"` pays and receives money. An `"auditor"` can read the records
    of all users, but cannot pay. An `"operator"` administers the cluster through the web console. Changing the
    role ends the user's sessions. A promotion also removes the user's password and passkeys, so change
    `password_hash` at the same time. This key is required.
    """
    password_hash: Annotated[str, AfterValidator(validate_password_hash)] | None
    """The Argon2id hash of the user's password, which begins with `$argon2id$v=19$`. Create it with
    `cluster user hash-password`. The hash must use 19 to 256 MiB of memory, 2 to 16 passes and 1 to 4 lanes, and
    its salt and digest must each be at least 16 bytes long. A new hash is ignored if the user has a passkey. This
    key is required.

    `cluster apply` writes the hash only if you have edited it, so it does not undo a later change of the password.

    Write `null` to leave the password to the user. An existing user then keeps the current password, and a new
    user has none until you run `cluster user invite`.
    """
    accounts: Annotated[dict[str, _Amount], AfterValidator(_validate_bank_names)] = {}
    """The user's accounts, as an object that maps the name of each bank to the opening balance, such as
    `{"HDFC": "5,000.00"}`. Each bank must be in cluster.yaml. Write the balance in the cluster's currency, as a
    string or a number. At a bank that uses its own ledger, the balance must be `0`, unless that is
    `ledger: example`. The default is `{}`.

    You cannot change an opening balance after it has been applied; use `cluster account deposit` or
    `cluster account withdraw` instead. Removing an account from the file does not close it; use
    `cluster account close` for that.
    """
    ibans: Annotated[dict[str, _Iban], AfterValidator(_validate_iban_banks)] = {}
    """The IBANs of the user's accounts, as an object that maps the name of a bank to an IBAN, such as
    `{"HDFC": "DE89 3704 0044 0532 0130 00"}`. Payment files can identify an account by its IBAN, and camt.053
    statements show it. The user must have an account at each of these banks. Each IBAN must be unique and have
    correct check digits. Only this file sets IBANs, so `cluster apply` removes any that it does not list.
    """
    disabled: bool = False
    """Whether the user is disabled. A disabled user cannot log in, but keeps their accounts. Write `true` or
    `false`. Without this key, a new user is enabled, and an existing user keeps the current status.
    """
    disabled_at: str = ""
    """Ignored, so you can delete this key. Only `disabled` decides whether the user is disabled."""
    limits: _LimitsSchema | None = None
    """The limits on how much the user can pay, such as `{"per_payment": "1,000.00", "per_day": "5,000.00"}`.
    The object replaces both limits, and `{}` removes them. Without this key, a new user has the defaults, and an
    existing user keeps the current ones.
    """
    merchant: Annotated[_MerchantSchema, AfterValidator(_validate_merchant)] | None = None
    """The details that make this user a merchant, who can request payments from other users, such as
    `{"name": "Example Shop", "origins": ["https://shop.example"]}`. Only a user with the role `"customer"` can be
    a merchant. `null` removes these details. Without this key, a new user is not a merchant, and an existing user
    keeps the current details.
    """

    def to_user(self) -> DeclaredUser:
        """Return the user in the form that the gateway's registry accepts."""
        limits = UserLimits(self.limits.per_payment, self.limits.per_day) if self.limits else None
        fields = {"disabled": "is_disabled", "limits": "limits", "merchant": "merchant"}
        omitted = tuple(field for key, field in fields.items() if key not in self.model_fields_set)
        given = self.merchant
        merchant = Merchant(given.name, tuple(given.origins), given.cashier, given.float_size) if given else None
        return DeclaredUser(
            self.name,
            Role[self.role.upper()],
            self.password_hash or "",
            self.accounts,
            self.disabled,
            limits,
            self.ibans,
            merchant,
            omitted,
        )


def _parse_rows(text: str, file: object) -> list[object]:
    try:
        content = json.loads(text, object_pairs_hook=_mark_duplicates, parse_float=Decimal)
        return FileSchema.model_validate(content).users
    except json.JSONDecodeError as error:
        issues = [ConfigIssue("", f"column {error.colno}: not valid JSON: {error.msg}", error.lineno)]
    except ValidationError as error:
        issues = [_to_issue(details, FileSchema) for details in error.errors()]
    except ValueError, ArithmeticError, RecursionError:
        issues = [ConfigIssue("", "the JSON cannot be read: a number is too long, or the nesting is too deep")]
    raise ConfigError.from_issues(file, issues)


def _mark_duplicates(members: list[tuple[str, object]]) -> dict[str, object]:
    result: dict[str, object] = {}
    for key, value in members:
        result[key] = _DUPLICATE if key in result else value
    return result


def _to_issue(details: ErrorDetails, schema: type[_Schema], *prefix: str | int, suffix: str = "") -> ConfigIssue:
    if details["type"] == "extra_forbidden":
        nested: dict[object, type[_Schema]] = {("limits",): _LimitsSchema, ("merchant",): _MerchantSchema}
        schema = nested.get(details["loc"][:-1], schema)
        message = f"unknown key; the valid keys here are: {', '.join(schema.model_fields)}"
    elif details["input"] is _DUPLICATE:
        message = "appears twice; remove one of the two"
    elif (details["type"], details["loc"]) == ("dict_type", ("ibans",)):
        message = 'must be an object like {"HDFC": "DE89370400440532013000"}'
    elif (details["type"], details["loc"]) == ("list_type", ("merchant", "origins")):
        message = 'must be a list like ["https://shop.example"]'
    else:
        message = _MESSAGES.get(details["type"], details["msg"].removeprefix("Value error, "))
    if is_plain_password := details["loc"] == ("password",):
        message += "; create a hash with `cluster user hash-password`"
    if is_plain_password or (details["type"], details["loc"]) == ("value_error", ("password_hash",)):
        message += ", and run `cluster apply` if the user already exists"
    path = "".join(_format_step(step) for step in (*prefix, *details["loc"]))
    return ConfigIssue(path.removeprefix("."), message + suffix)


def _format_step(step: str | int) -> str:
    if isinstance(step, int):
        return f"[{step}]"
    return f".{step}" if _PLAIN_KEY.fullmatch(step) else f"[{json.dumps(step[:_KEY_SHOWN_MAX])}]"
