"""The schema and validation of users.json: every user's role, password hash, opening balances and limits.

`cluster apply` merges the file into the gateway's registry (`nodes.core.registry`)::

    {"users": [{"name": "alice", "role": "customer",
                "password_hash": "$argon2id$v=19$m=19456,t=2,p=1$<salt>$<hash>",
                "accounts": {"HDFC": "5,000.00"}, "disabled": false,
                "ibans": {"HDFC": "DE89370400440532013000"},
                "limits": {"per_payment": "1,000.00", "per_day": "5,000.00"},
                "merchant": {"name": "Alice's Books", "origins": ["https://books.example"]}}]}

An error names its place by a path such as ``users[2].role``, and never contains a password hash.
"""

import json
import re
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Literal, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, PlainValidator, ValidationError, ValidationInfo
from pydantic_core import ErrorDetails

from interbank.money import parse_amount
from interbank.names import USER_NAME_RULE, normalize_bank, normalize_iban, normalize_user
from interbank.sanitize import decode_text
from nodes.common.errors import ConfigError, ConfigIssue
from nodes.core.limits import UserLimits
from nodes.core.merchants import parse_merchant, validate_merchant_name, validate_origin
from nodes.core.registry import DeclaredUser, Merchant
from nodes.core.roles import Role
from nodes.security.passwords import validate_password_hash

_Value = TypeVar("_Value")

_VALUE_SHOWN_MAX = 64
"""Shorter than a password hash, which may be in the wrong field."""
_KEY_SHOWN_MAX = 30
_PLAIN_KEY = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_-]{{0,{_KEY_SHOWN_MAX}}}")
_DUPLICATE = object()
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
"""By the type of pydantic's error, whose own messages use Python's terms."""


def read_users_file(path: Path) -> str:
    """Return the text of a users file. Raises `ConfigError`."""
    try:
        return decode_text(path.read_bytes())
    except FileNotFoundError as error:
        raise ConfigError(
            f"{path}: is missing: put it back (every backup has a copy), or correct `users` in cluster.yaml"
        ) from error
    except UnicodeError as error:
        raise ConfigError(f"{path}: {error}") from error
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error


def parse_users(text: str, currency: str, *, file: object = "users.json") -> tuple[DeclaredUser, ...]:
    """Return the users in the text of ``file``, with amounts in ``currency``. Raises `ConfigError`."""
    rows = _parse_rows(text, file)
    issues: list[ConfigIssue] = []
    first_index: dict[str, int] = {}
    iban_owners: dict[str, str] = {}
    users: list[DeclaredUser] = []
    for index, row in enumerate(rows):
        try:
            user = _UserSchema.model_validate(row, context=currency).to_user()
        except ValidationError as error:
            issues += [_to_issue(details, _UserSchema, "users", index) for details in error.errors()]
        else:
            users.append(user)
            if (first := first_index.setdefault(user.name, index)) != index:
                message = f'"{user.name}" is already the name of users[{first}]; case is ignored'
                issues.append(ConfigIssue(f"users[{index}].name", message))
            for bank, iban in user.ibans.items():
                if (owner := iban_owners.setdefault(iban, f"{user.name}@{bank}")) != f"{user.name}@{bank}":
                    issues.append(ConfigIssue(f"users[{index}].ibans.{bank}", f"is already the IBAN of {owner}"))
    if issues:
        raise ConfigError.from_issues(file, issues)
    return tuple(users)


# The schema


def _validate_user_name(name: str) -> str:
    if len(name) > _VALUE_SHOWN_MAX:
        raise ValueError(f"must be {USER_NAME_RULE}")
    return normalize_user(name)


def _validate_bank_names(accounts: dict[str, _Value]) -> dict[str, _Value]:
    spellings: dict[str, str] = {}
    for name in accounts:
        if (first := spellings.setdefault(normalize_bank(name[:_VALUE_SHOWN_MAX]), name)) != name:
            raise ValueError(f"{first} and {name} are the same bank; keep one")
    return {bank: accounts[name] for bank, name in spellings.items()}


def _validate_iban(iban: str) -> str:
    if len(iban) > _VALUE_SHOWN_MAX:
        raise ValueError("is too long for an IBAN")
    return normalize_iban(iban)


def _validate_iban_banks(ibans: dict[str, str], info: ValidationInfo) -> dict[str, str]:
    ibans = _validate_bank_names(ibans)
    if lacking := sorted(ibans.keys() - info.data.get("accounts", ibans).keys()):
        raise ValueError(f"the user has no account at {lacking[0]}; add it to accounts, or remove its IBAN")
    return ibans


def _validate_amount(amount: object, info: ValidationInfo) -> int:
    """Return minor units of the currency that is the validation context."""
    if type(amount) is int:
        amount = Decimal(amount)
    if not isinstance(amount, str | Decimal) or len(str(amount)) > _VALUE_SHOWN_MAX:
        raise ValueError('must be an amount, such as "5,000.00" or 5000')
    return parse_amount(amount, str(info.context))


_Amount = Annotated[int, PlainValidator(_validate_amount)]
_Limit = Annotated[int | None, PlainValidator(_validate_amount)]
_Iban = Annotated[str, AfterValidator(_validate_iban)]


class _Schema(BaseModel):
    # Some programs import this module and read no users, so the validators are built on first use.
    model_config = ConfigDict(strict=True, extra="forbid", hide_input_in_errors=True, defer_build=True)


class _FileSchema(_Schema):
    users: list[object]


class _LimitsSchema(_Schema):
    per_payment: _Limit = None
    per_day: _Limit = None


class _MerchantSchema(_Schema):
    name: Annotated[str, AfterValidator(validate_merchant_name)]
    origins: list[Annotated[str, AfterValidator(validate_origin)]] = []

    def to_merchant(self) -> Merchant:
        return parse_merchant(self.name, self.origins)


def _validate_merchant(merchant: _MerchantSchema, info: ValidationInfo) -> _MerchantSchema:
    if info.data.get("role", "customer") != "customer":
        raise ValueError("only a customer can be a merchant; remove it, or change the role")
    merchant.to_merchant()
    return merchant


class _UserSchema(_Schema):
    name: Annotated[str, AfterValidator(_validate_user_name)]
    role: Literal["customer", "operator", "auditor"]
    password_hash: Annotated[str, AfterValidator(validate_password_hash)]
    accounts: Annotated[dict[str, _Amount], AfterValidator(_validate_bank_names)] = {}
    ibans: Annotated[dict[str, _Iban], AfterValidator(_validate_iban_banks)] = {}
    disabled: bool = False
    disabled_at: str = ""
    limits: _LimitsSchema | None = None
    merchant: Annotated[_MerchantSchema, AfterValidator(_validate_merchant)] | None = None

    def to_user(self) -> DeclaredUser:
        limits = UserLimits(self.limits.per_payment, self.limits.per_day) if self.limits else None
        role, status = Role[self.role.upper()], (self.disabled, self.disabled_at)
        merchant = self.merchant.to_merchant() if self.merchant else None
        return DeclaredUser(
            self.name, role, self.password_hash, self.accounts, *status, limits, self.ibans, merchant
        )


def _parse_rows(text: str, file: object) -> list[object]:
    try:
        content = json.loads(text, object_pairs_hook=_mark_duplicates, parse_float=Decimal)
        return _FileSchema.model_validate(content).users
    except json.JSONDecodeError as error:
        issues = [ConfigIssue("", f"column {error.colno}: not JSON: {error.msg}", error.lineno)]
    except ValidationError as error:
        issues = [_to_issue(details, _FileSchema) for details in error.errors()]
    except (ValueError, ArithmeticError, RecursionError):
        issues = [ConfigIssue("", "not usable JSON: a number is too long, or the nesting is too deep")]
    raise ConfigError.from_issues(file, issues)


def _mark_duplicates(members: list[tuple[str, object]]) -> dict[str, object]:
    result: dict[str, object] = {}
    for key, value in members:
        result[key] = _DUPLICATE if key in result else value
    return result


def _to_issue(details: ErrorDetails, schema: type[_Schema], *prefix: str | int) -> ConfigIssue:
    if details["type"] == "extra_forbidden":
        nested: dict[object, type[_Schema]] = {("limits",): _LimitsSchema, ("merchant",): _MerchantSchema}
        schema = nested.get(details["loc"][:-1], schema)
        message = f"unknown key; known here: {', '.join(schema.model_fields)}"
    elif details["input"] is _DUPLICATE:
        message = "appears twice; keep one"
    elif (details["type"], details["loc"]) == ("dict_type", ("ibans",)):
        message = 'must be an object like {"HDFC": "DE89370400440532013000"}'
    elif (details["type"], details["loc"]) == ("list_type", ("merchant", "origins")):
        message = 'must be a list like ["https://shop.example"]'
    else:
        message = _MESSAGES.get(details["type"], details["msg"].removeprefix("Value error, "))
    path = "".join(_format_step(step) for step in (*prefix, *details["loc"]))
    return ConfigIssue(path.removeprefix("."), message)


def _format_step(step: str | int) -> str:
    if isinstance(step, int):
        return f"[{step}]"
    return f".{step}" if _PLAIN_KEY.fullmatch(step) else f"[{json.dumps(step[:_KEY_SHOWN_MAX])}]"
